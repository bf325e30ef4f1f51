"""The hook that Helm runs, with the new image, before it installs, upgrades or rolls back."""

import json
import logging
import os
import secrets
import time

from dynamo_ray.cluster.kubernetes import state, storage_set
from dynamo_ray.cluster.kubernetes.api import Api, ApiError
from dynamo_ray.cluster.starting.start_arguments import check_memory
from dynamo_ray.core.kubernetes import (
    Pods,
    Report,
    Values,
    awaited,
    lack_of_room,
    refusal,
    unasked_changes,
)
from dynamo_ray.core.node.memory_limit import SIZE_PATTERN, MemoryLimit
from dynamo_ray.core.settings import UNITS
from dynamo_ray.errors import BadRequestError

POLL_S, REPORT_S = 2.0, 90.0
KEPT = "dynamo-ray/chart"  # the annotation with all values of the last install or upgrade
# Argo CD would otherwise take the hook's objects for leftovers of its own, and delete them.
NOT_PRUNED = {
    "argocd.argoproj.io/sync-options": "Prune=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}
_log = logging.getLogger("dynamo_ray.kubernetes")


def main(name: str, values: str, *random_secrets: str) -> None:
    """Check and record `values`, and wait until Helm may change the pods.

    Each of `random_secrets` names a Secret that gets a random token, unless it exists.
    """
    api = Api()
    if why := unasked_changes(json.loads(os.environ.get("DEFAULTED", "{}")), _kept(api, name)):
        raise BadRequestError(why)
    prepare(api, name, state.values_from(values), random_secrets)


def prepare(api: Api, name: str, values: Values, random_secrets: tuple[str, ...]) -> None:
    def named(own_name: str) -> dict[str, object]:
        labels = {"app.kubernetes.io/instance": name}
        return {"metadata": {"name": own_name, "labels": labels, "annotations": NOT_PRUNED}}

    check_memory(values.node_memory)
    if values.release not in ("", name) and _has_store_of_0_11(api, values.release):
        raise BadRequestError(
            f"the store {values.release} of release 0.11 exists, but this dependency would start an"
            f" empty one named {name}; upgrade with Helm itself, which keeps the name, or install"
            f" the chart as a release of its own named {values.release}"
        )
    api.create("configmaps", named(f"{name}-state"))
    storage = storage_set.read(api, name)
    pods = storage and Pods(storage.replicas, storage.disks)
    report, earlier = _report(api, name, pods), state.read(api, name).values or values
    why = refusal(name, values, state.own_image(), report, pods)
    if why := why or lack_of_room(_limit(values), _limit(earlier), report):
        raise BadRequestError(why)
    # A template could keep a random token only by looking it up, which `helm template` cannot.
    for secret in random_secrets:
        api.create("secrets", named(secret) | {"stringData": {"token": secrets.token_hex(32)}})
    api.create("secrets", named(f"{name}-tokens"))  # the head's pod fills it
    state.write(api, name, values=values)
    if pods is not None:
        _wait_for_head(api, name, values, pods)


def _has_store_of_0_11(api: Api, name: str) -> bool:
    """Return whether there is a store `name` that no later chart has taken over."""
    found = api.get("configmaps", f"{name}-state") or {}
    return "report" in found.get("data", {}) and not api.get("configmaps", f"{name}-values")


def _limit(values: Values) -> int:
    """Return the bytes that a node may use, or 0 if that is unknown."""
    size = SIZE_PATTERN.fullmatch(values.memory)
    pod_bytes = int(float(size[1]) * UNITS[size[2].lower()]) if size else 0
    return MemoryLimit(values.node_memory, pod_bytes, own=0).bound(1)


def _kept(api: Api, name: str) -> dict[str, object]:
    record = api.get("configmaps", f"{name}-values") or api.get("statefulsets", name) or {}
    return dict(json.loads(record.get("metadata", {}).get("annotations", {}).get(KEPT, "{}")))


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
            if not error.is_passing:  # Helm deletes the hook's account when it gives up
                raise
            text = str(error)
        if text != last:
            _log.info("%s", last := text)
        time.sleep(POLL_S)
