"""Decides whether two addresses lead to the same Ray cluster, without asking Ray."""

import os
import socket
from contextlib import suppress
from pathlib import Path
from tempfile import gettempdir

from dynamo_ray.profiles.files import Profile, existing_ray

_THIS_MACHINE = "localhost"


def other_ray(profile: Profile) -> str:
    """Return RAY_ADDRESS if it is not the Ray cluster in which `profile`'s cluster runs, or ""."""
    wanted, own = existing_ray(), profile.ray.get("address") or profile.ray_address
    return wanted if wanted and own and not _may_lead_to(wanted, own, profile.can_move) else ""


def _may_lead_to(wanted: str, own: str, can_move: bool) -> bool:
    if wanted == "auto":  # the Ray of the last `ray start` here, or else any on this machine
        note = Path(os.environ.get("RAY_TMPDIR") or gettempdir(), "ray", "ray_current_cluster")
        with suppress(OSError):
            return is_same_ray(note.read_text().strip(), own)
        return True
    (host, _, port), (own_host, _, own_port) = wanted.rpartition(":"), own.rpartition(":")
    if "://" in wanted:  # Ray Client or the job server, at another port of the head
        if not can_move:  # a launched Ray has neither, so a local port is forwarded elsewhere
            return False
        host, port = (host if "://" in host else wanted).partition("://")[2], own_port
    # A head that comes back at a new address keeps its disk, and with it the profile.
    is_new_head = can_move and wanted.startswith(("127.0.0.1:", "localhost:"))
    return port == own_port and (is_new_head or _is_same_machine(host, own_host))


def is_same_ray(one: str, other: str) -> bool:
    """Return whether two addresses have the same port, and hosts that name the same machine."""
    (host, _, port), (other_host, _, other_port) = one.rpartition(":"), other.rpartition(":")
    return port == other_port and _is_same_machine(host, other_host)


def _is_same_machine(host: str, other: str) -> bool:
    return host == other or bool(_machines(host) & _machines(other))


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
