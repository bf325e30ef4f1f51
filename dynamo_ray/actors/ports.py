"""The ports on which members may listen, and whether one is free here. Needs no Ray."""

import socket
from ipaddress import ip_address


def bind_error(host: str, port: int) -> OSError | None:
    """Return the error that listening at this address would raise, or None if it is possible."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as tried:
            tried.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tried.bind((host, port))
    except OSError as error:
        return error
    return None


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach a member that listens at `host`."""
    try:
        return all(ip_address(one[4][0]).is_loopback for one in socket.getaddrinfo(host, 0))
    except OSError, ValueError:
        return False


def port_range(text: str) -> range:
    """Return the ports of a range such as "7400-7499", or no ports for ""."""
    first, _, last = text.partition("-")
    return range(int(first), int(last) + 1) if text else range(0)
