"""Connecting this process to a Ray cluster, with clear errors if that fails.

If nothing listens at an address, Ray retries for minutes and buries the reason in a traceback. So
this module probes the address first, and turns each failure into a message that says what to do.
"""

import os
import socket
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import ray

from dynamo_ray.actors.ray_cluster.local_ray import (
    MAPPED_LOOPBACK,
    TOKEN,
    keep_token_private,
    preserve_handlers,
    reachable,
)
from dynamo_ray.actors.ray_cluster.log_filter import protect_stdout
from dynamo_ray.actors.ray_cluster.process_state import check_process, wanted_address
from dynamo_ray.errors import AuthenticationError, BadRequestError, ClusterNotFoundError
from dynamo_ray.profiles.files import LOCAL_ADDRESS
from dynamo_ray.profiles.ray_addresses import is_same_ray
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.ray_adapter.ray_options import IMPLICIT, QUIET, with_defaults
from dynamo_ray.server.ray_settings import DAY_S
from dynamo_ray.uris import masked

PROBE_S = 5.0
# The HTTP/2 client preface and an empty SETTINGS frame. A gRPC server replies with SETTINGS.
_HELLO = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
_SETTINGS, _HEAD_BYTES = 4, 9


class RayMismatchError(ClusterNotFoundError):
    """The Ray cluster runs a different version of Ray or Python than this process."""


def is_attached() -> bool:
    return bool(ray.is_initialized())


def ray_address() -> str:
    return reachable(str(ray.get_runtime_context().gcs_address))


def own_ray() -> dict[str, str]:
    """Return the address and temporary directory of the Ray cluster that this process started."""
    return {"temp_dir": ray_internals.temp_dir(), "address": ray_address()}


def detach_ray() -> None:
    """Disconnect from Ray. If this process started the Ray cluster, that shuts it down."""
    ray.shutdown()


def attach_ray(address: str | None = None, options: Mapping[str, Any] = IMPLICIT) -> bool:
    """Connect this process to the Ray cluster at `address`, by default the one at RAY_ADDRESS.

    Returns False if it was connected already. Raises AuthenticationError if Ray rejects the token,
    and ClusterNotFoundError if no compatible Ray cluster answers. Never starts a Ray cluster.
    `options` are those of `ray.init`.
    """
    check_process()
    if ray.is_initialized():
        _check_is_joined(address or "")
        keep_token_private()
        return False
    if configured := os.environ.get("RAY_ADDRESS"):
        os.environ["RAY_ADDRESS"] = configured.strip()  # Ray reads it, too
    wanted = wanted_address(address)
    if wanted == LOCAL_ADDRESS:
        raise ClusterNotFoundError(
            "the Ray address `local` means a new Ray cluster, in which nothing runs yet, so unset"
            " RAY_ADDRESS or give the address of a running one as HOST:PORT"
        )
    if not wanted:
        raise ClusterNotFoundError(
            "this process is not connected to Ray; call ray.init, or set RAY_ADDRESS"
        )
    if "://" in wanted and not wanted.startswith("ray://"):
        raise ClusterNotFoundError(
            f"{masked(wanted)} is not a valid Ray address; use the form HOST:PORT, as"
            " `ray start` prints it"
        )
    wanted = reachable(_latest_local() if wanted == "auto" else wanted)
    keep_token_private()
    protect_stdout()
    # By default Ray kills this process a minute after losing its head node, though the store works.
    os.environ.setdefault("RAY_gcs_rpc_server_reconnect_timeout_s", str(DAY_S))
    host, _, port = wanted.rpartition(":")
    try:
        with preserve_handlers(), ExitStack() as block:
            if host == MAPPED_LOOPBACK and port.isdigit() and _uses_tls():
                host = _certified_host(int(port), block)
                wanted = f"{host}:{port}"
            if host and "/" not in host and port.isdigit():
                _probe(host, port)
                _check_version(wanted)
            ray.init(address=wanted, **with_defaults(options))
    except ClusterNotFoundError:
        raise
    except Exception as error:
        ray.shutdown()  # clean up a partial connection
        if options not in ({}, IMPLICIT, QUIET) and isinstance(error, TypeError | ValueError):
            raise BadRequestError(
                f"Ray refused an option ({error}); check {', '.join(options)}"
            ) from error
        raise _connect_error(error, wanted) from error
    return True


def _check_is_joined(address: str) -> None:
    """Raise BadRequestError if `address` is a HOST:PORT of another Ray than this process's."""
    if ":" in address and "://" not in address and not is_same_ray(address.strip(), ray_address()):
        raise BadRequestError(
            f"this process is connected to the Ray cluster at {ray_address()}, so it cannot use the"
            f" one at {address}; omit ray_address, or call ray.shutdown() first"
        )


def _uses_tls() -> bool:
    return os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true")


def _certified_host(port: int, block: ExitStack) -> str:
    """Return the host at which to join a Ray on this machine, in a form that certificates have.

    That is the machine's address, as in `ray.init`. If Ray listens only on loopback, it is
    127.0.0.1, which Ray is kept from replacing until `block` is closed.
    """
    own = str(ray.util.get_node_ip_address())  # type: ignore[no-untyped-call]
    try:
        socket.create_connection((own, port), PROBE_S).close()
    except OSError:
        ray_internals.stay_on_loopback(block)
        return "127.0.0.1"
    return f"[{own}]" if ":" in own else own


def _latest_local() -> str:
    if not (found := ray_internals.latest_local_address()):
        raise ClusterNotFoundError(
            "the Ray address is `auto`, but no Ray cluster was started on this machine; start"
            " one, or give the address of a Ray cluster as HOST:PORT"
        )
    return found


def _probe(host: str, port: str) -> None:
    """Raise ClusterNotFoundError unless a gRPC server listens at the address."""
    address = f"{host}:{port}"
    host = host.strip("[]").removeprefix("::ffff:")  # connect by IPv4, as there may be no IPv6
    try:
        connection = socket.create_connection((host, int(port)), PROBE_S)
    except (OSError, OverflowError) as error:
        raise ClusterNotFoundError(
            f"no Ray cluster answers at {address} ({error}); check the address"
        ) from error
    with connection:
        if _uses_tls():
            return
        try:
            connection.sendall(_HELLO)
            head = connection.recv(_HEAD_BYTES, socket.MSG_WAITALL)
        except TimeoutError as error:
            raise ClusterNotFoundError(
                f"the server at {address} did not answer within {PROBE_S:g} s, so it is either"
                " hung or not a Ray head node; check the address"
            ) from error
        except OSError:
            head = b""
    if len(head) < _HEAD_BYTES or head[3] != _SETTINGS:
        raise ClusterNotFoundError(
            f"the server at {address} is not Ray; use the address that `ray start` printed"
        )


def _check_version(address: str) -> None:
    """Raise RayMismatchError if the Ray cluster's Ray or Python version differs from ours."""
    try:
        theirs = ray_internals.other_versions(address)
    except ray.exceptions.RpcError as error:
        raise ClusterNotFoundError(
            f"the server at {address} is not the GCS of a Ray cluster, so the port is probably"
            " wrong; use the address that `ray start` printed"
        ) from error
    if theirs:
        ours = ray.__version__, ".".join(map(str, sys.version_info[:3]))
        raise RayMismatchError(
            f"the Ray cluster at {address} has Ray {theirs[0]} and Python {theirs[1]}, but this"
            f" program has Ray {ours[0]} and Python {ours[1]}; run this program with the"
            " same Ray and Python versions as the Ray cluster"
        )


def _connect_error(error: Exception, address: str) -> Exception:
    causes = list(_causes(error))
    messages = "\n".join(map(str, causes))
    is_refused = any(isinstance(one, ray.exceptions.AuthenticationError) for one in causes)
    if is_refused or "InvalidAuthToken" in messages:
        return AuthenticationError(_token_advice(messages, address))
    if "exceeds the maximum size" in messages:
        return ClusterNotFoundError(
            "cannot connect to Ray: under `uv run`, Ray uploads the current folder, and this one"
            " is too large; set RAY_ENABLE_UV_RUN_RUNTIME_ENV=0, or list the files to exclude in"
            " .rayignore"
        )
    reason = (str(causes[-1]).strip().splitlines() or [type(error).__name__])[-1]
    return ClusterNotFoundError(
        f"cannot connect to the Ray cluster at {address}: {reason}; check it with `ray status`"
    )


def _token_advice(messages: str, address: str) -> str:
    cluster, fix = f"the Ray cluster at {address}", "before Python starts, set"
    path = "RAY_AUTH_TOKEN_PATH to the cluster's token file"
    if os.environ.get(TOKEN):
        path += f", and unset {TOKEN}, which takes precedence"
    if "InvalidAuthToken" in messages:
        if ray_internals.uses_token():
            return f"{cluster} refused this process's token; {fix} {path}"
        return f"{cluster} asks for a token; {fix} RAY_AUTH_MODE=token and {path}"
    if "RPC error" in messages:
        return f"{cluster} does not use tokens; {fix} RAY_AUTH_MODE=disabled"
    return (
        f"this process has no token for {cluster}; {fix} {path}, or RAY_AUTH_MODE=disabled if that"
        " cluster uses none"
    )


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__
