"""The command of a storage pod, which joins Ray as a machine with the pod's name."""

import os
import socket
from contextlib import suppress

from dynamo_ray.cluster.kubernetes.api import RETRIES, Api, ApiError
from dynamo_ray.cluster.kubernetes.ray_start import ray_start
from dynamo_ray.core.membership.machines import MACHINE, ZONE
from dynamo_ray.profiles import files

ZONE_OF_HOST = "topology.kubernetes.io/zone"


def main(host: str, zones: str, *ray_options: str) -> None:
    """Become `ray start`. `zones` says where the pod's zone comes from: "labels" or "hosts".

    A pod on a host without a zone label gets the host's name as its zone, so that a key's copies
    lie on different hosts even if pods share one.
    """
    zone = _zone_from_api(host) if zones == "labels" else zone_of(host, {})
    own = {MACHINE: socket.gethostname(), ZONE: zone}
    own["ray.io/market-type"] = "on-demand"  # the pod's disk outlasts any host
    text = ",".join(f"{label}={value}" for label, value in own.items())
    command = ray_start("--num-cpus=1", f"--labels={text}", *ray_options)
    os.execv(command[0], command)


def _zone_from_api(host: str) -> str:
    """Return the host's zone. A container that restarts can do without the API server."""
    saved = files.home() / f"zone-of-{host}"  # the folder lasts as long as the pod
    try:
        found = Api(retries=0 if saved.exists() else RETRIES).get("nodes", host) or {}
    except ApiError:
        if saved.exists():
            return saved.read_text()
        raise
    zone = zone_of(host, found.get("metadata", {}).get("labels", {}))
    with suppress(OSError):
        saved.write_text(zone)
    return zone


def zone_of(host: str, labels: dict[str, str]) -> str:
    # Ray allows 63 characters in a label, which must begin and end with a letter or digit.
    return labels.get(ZONE_OF_HOST) or host[:63].strip(".-")
