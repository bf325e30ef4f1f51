"""The ConfigMap `NAME-state`, through which the chart's hook and the head's pod talk.

    values    written by the hook: what the store is to become
    report    written by the head's pod: what it is
    memory    written by the head's pod: the limit that it has last given to the nodes
    applied   written by the head's pod: the other settings and the release that it has last
              applied; APPLYING during that step, and FAILED after its failure

Helm does not own this ConfigMap, so it outlasts `helm uninstall`, as the disks do.
"""

import json
import os
import platform
import zlib
from importlib.metadata import version
from typing import Any, NamedTuple

from dynamo_ray.cluster.kubernetes.api import Api
from dynamo_ray.core import release
from dynamo_ray.core.kubernetes import Image, Report, Values

APPLYING, FAILED = "applying", "failed"


class State(NamedTuple):
    values: Values | None = None
    report: Report | None = None
    applied: str = ""
    memory: str = ""


def own_image() -> Image:
    """Return what this container runs."""
    token = os.environ.get("RAY_AUTH_TOKEN", "")
    checksum = token and str(zlib.crc32(token.encode()) % 2**16)  # too short to reveal the token
    return Image(version("ray"), platform.python_version(), *release.OWN, checksum, os.getuid())


def values_from(text: str) -> Values:
    return Values(**_known(json.loads(text), Values._fields))


def read(api: Api, name: str) -> State:
    data = (api.get("configmaps", f"{name}-state") or {}).get("data", {})
    values = values_from(data["values"]) if "values" in data else None
    if "report" not in data:
        return State(values)
    fields = _known(json.loads(data["report"]), Report._fields)
    fields["image"] = Image(*fields["image"][: len(Image._fields)])
    return State(values, Report(**fields), data.get("applied", ""), data.get("memory", ""))


def write(api: Api, name: str, **entries: Values | Report | str) -> None:
    data = {
        key: entry if isinstance(entry, str) else json.dumps(entry._asdict())
        for key, entry in entries.items()
    }
    api.patch("configmaps", f"{name}-state", {"data": data})


def _known(fields: dict[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    # After a rollback, a later release may have written further fields.
    return {name: value for name, value in fields.items() if name in names}
