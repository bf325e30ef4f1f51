"""The fixed port at which a pod's coordinator accepts clients, for a Kubernetes Service."""

import errno
import os
import socket

# Kubernetes itself sets NAME_PORT and NAME_SERVICE_PORT for each Service, such as `dynamo-ray`.
VARIABLE = "DYNAMO_RAY_PORT_FOR_SERVICE"


def service_port() -> int:
    """Return the port, or 0 if there is none. Raises ValueError if the variable is no port."""
    text = os.environ.get(VARIABLE) or "0"
    if not (text.isdecimal() and int(text) < 2**16):
        raise ValueError(f"{VARIABLE} is {text!r}; set it to a port, such as 7400, or unset it")
    return int(text)


def listening_host(host: str) -> str:
    """Return where a port that a Service leads to listens, for a member whose address is `host`.

    In a pod, that is every address, because `kubectl port-forward` dials the pod's loopback.
    """
    return ("::" if ":" in host else "0.0.0.0") if service_port() else host


def is_served(port: int) -> bool:
    """Return whether a process listens on `port` at every address."""
    for family in (socket.AF_INET, socket.AF_INET6):
        # A connection would show in the member's log. This bind keeps no listener from starting.
        try:
            with socket.socket(family) as tried:
                tried.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                tried.bind(("", port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return True
    return False
