"""The hook that Helm runs, with the new image, before it installs, upgrades or rolls back."""

import logging
import secrets
import time

from dynamo_ray.cluster.kubernetes import state
from dynamo_ray.cluster.kubernetes.api import Api, ApiError
from dynamo_ray.cluster.starting.start_arguments import check_memory
from dynamo_ray.core.kubernetes import Pods, Report, Values, awaited, refusal
from dynamo_ray.errors import BadRequestError

POLL_S, REPORT_S = 2.0, 90.0
_log = logging.getLogger("dynamo_ray.kubernetes")


def main(name: str, values: str, *random_secrets: str) -> None:
    """Check and record `values`, and wait until Helm may change the pods.

    Each of `random_secrets` names a Secret that gets a random token, unless it exists.
    """
    prepare(Api(), name, state.values_from(values), random_secrets)


def prepare(api: Api, name: str, values: Values, random_secrets: tuple[str, ...]) -> None:
    def named(own_name: str) -> dict[str, object]:
        return {"metadata": {"name": own_name, "labels": {"app.kubernetes.io/instance": name}}}

    check_memory(values.node_memory)
    api.create("configmaps", named(f"{name}-state"))
    pods = _pods(api, name)
    if why := refusal(name, values, state.own_image(), _report(api, name, pods), pods):
        raise BadRequestError(why)
    # A template could keep a random token only by looking it up, which `helm template` cannot.
    for secret in random_secrets:
        api.create("secrets", named(secret) | {"stringData": {"token": secrets.token_hex(32)}})
    api.create("secrets", named(f"{name}-tokens"))  # the head's pod fills it
    state.write(api, name, values=values)
    if pods is not None:
        _wait_for_head(api, name, values, pods)


def _pods(api: Api, name: str) -> Pods | None:
    if (found := api.get("statefulsets", name)) is None:
        return None
    disks = found["metadata"].get("annotations", {}).get(state.DISKS, "")
    return Pods(found["spec"]["replicas"], disks)


def _report(api: Api, name: str, pods: Pods | None) -> Report | None:
    """Return the head's report. If the store is just starting, or the report was lost, wait."""
    for _ in range(round(REPORT_S / POLL_S)):
        report = state.read(api, name).report
        if pods is None or (report and report.pods):
            return report
        time.sleep(POLL_S)
    return None


def _wait_for_head(api: Api, name: str, values: Values, pods: Pods) -> None:
    last = ""
    while True:
        try:
            _, report, applied, _ = state.read(api, name)
            if not (what := awaited(name, values, pods, report, applied == state.APPLYING)):
                return
            text = f"waiting until {what}"
            text += f": {report.problem}" if report and report.problem else ""
        except ApiError as error:
            text = str(error)
        if text != last:
            _log.info("%s", last := text)
        time.sleep(POLL_S)
