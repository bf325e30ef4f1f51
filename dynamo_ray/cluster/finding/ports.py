"""Probes of the addresses in a cluster's profile."""

import socket
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from dynamo_ray.actors.ports import bind_error
from dynamo_ray.profiles.files import Profile

PROBE_S = 1.0


def is_on_this_machine(profile: Profile) -> bool:
    return all(map(_is_local_address, [*profile.addresses, profile.ray_address]))


def any_listening(addresses: Iterable[str]) -> bool:
    """Return False if every address refuses a TCP connection, True if any accepts or times out."""
    several = list(addresses)
    with ThreadPoolExecutor(max(1, len(several))) as threads:
        return any(threads.map(_accepts, several))


def _host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]").removeprefix("::ffff:"), int(port)


def _is_local_address(address: str) -> bool:
    try:
        return not address or bind_error(_host_and_port(address)[0], 0) is None
    except ValueError:
        return False


def _accepts(address: str) -> bool:
    try:
        socket.create_connection(_host_and_port(address), PROBE_S).close()
    except ConnectionRefusedError, ValueError:
        return False
    except OSError:
        pass
    return True
