"""Decides whether two addresses lead to the same Ray cluster, without asking Ray."""

from __future__ import annotations

import socket
from contextlib import suppress

from dynamo_ray.profiles.files import Profile, existing_ray

_THIS_MACHINE = "localhost"


def other_ray(profile: Profile) -> str:
    """Return RAY_ADDRESS if it is not the Ray cluster in which `profile`'s cluster runs, or ""."""
    wanted, own = existing_ray(), profile.ray.get("address") or profile.ray_address
    if not wanted or not own:
        return ""
    if wanted == "auto":  # it finds a Ray from `ray start`, never one that dynamo_ray has launched
        return wanted if profile.ray else ""
    return "" if is_same_ray(wanted, own) else wanted


def is_same_ray(one: str, other: str) -> bool:
    """Return whether two addresses have the same port, and hosts that name the same machine."""
    (host, _, port), (other_host, _, other_port) = one.rpartition(":"), other.rpartition(":")
    if port != other_port:
        return False
    return host == other_host or bool(_machines(host) & _machines(other_host))


def _machines(host: str) -> set[str]:
    """Return the IP addresses of a host, and one common name for those of this machine."""
    found = set()
    host = host.strip("[]").removeprefix("::ffff:")
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM):
            found.add(str(address[0]))
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                found.add(_THIS_MACHINE)
    return found
