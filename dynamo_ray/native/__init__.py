"""Loads and wraps the optional C extension, which implements the fast paths.

The C code must produce exactly the same bytes as the Python code, on disk and on the wire. If the
extension was not built, or `DYNAMO_RAY_NATIVE=0` disables it, all requests take the slow path.
"""

from __future__ import annotations

import logging
import os
import zlib
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dynamo_ray.core.coordination.requests import RoutingContext
    from dynamo_ray.native._compiled import Coordinator, Library

_log = logging.getLogger("dynamo_ray.native")

ENVIRONMENT = "DYNAMO_RAY_NATIVE"
FOLDER = Path(__file__).parent


def module() -> Library | None:
    """Return the C extension module, or None if it is unavailable or disabled."""
    return None if os.environ.get(ENVIRONMENT) == "0" else found()[0]


def why_unused() -> str:
    """Return a short explanation of why the C extension is not in use, or "" if it is in use."""
    return f"{ENVIRONMENT}=0 is set" if os.environ.get(ENVIRONMENT) == "0" else found()[1]


def advice() -> list[str]:
    """Return a warning if the C extension is missing, unless the user has switched it off."""
    if os.environ.get(ENVIRONMENT) == "0" or not (why := found()[1]):
        return []
    return [f"without the C extension, requests take several times the CPU time: {why}"]


def has_poller() -> bool:
    """Return whether the C extension can poll sockets and serve requests for an event loop."""
    return hasattr(module(), "Poller")


@cache
def found() -> tuple[Library | None, str]:
    """Import the C extension. Return (module, ""), or (None, reason) if it is unusable."""
    try:
        library: Any = import_module("dynamo_ray.native._compiled")
    except ImportError as error:
        return None, _import_problem(error)
    if not _is_outdated(library):
        return library, ""
    why = "the C sources have changed since the library was built; run `make setup`"
    _log.warning("The C extension is not used: %s or `pip install --editable .`.", why)
    return None, why


def _is_outdated(library: Library) -> bool:
    """Return whether the C sources have changed since the build. A wheel has no sources."""
    if not (FOLDER / "module.c").exists():
        return False
    # This imports every module that defines a format, and most processes need only some of them.
    from dynamo_ray.native.sources import checksum_of

    return checksum_of(FOLDER) != getattr(library, "SOURCES", None)


def _import_problem(error: ImportError) -> str:
    if not isinstance(error, ModuleNotFoundError):
        return f"it cannot be loaded: {error}"
    if any(FOLDER.glob("_compiled.*.so")):
        return "it was built for another Python"
    note = FOLDER / "_compiled.txt"  # from build.py
    return note.read_text().strip() if note.exists() else "it was not built during installation"


# The CRC-32 function for frames: the extension's if it has a faster one, otherwise zlib's.
crc32: Callable[[bytes | memoryview], int] = getattr(module(), "crc32", zlib.crc32)

# Encodes a message as a frame in C, where that is faster. Returns None if Python must encode it.
packed: Callable[[Sequence[Any]], bytes | None] = getattr(module(), "pack", lambda fields: None)


def new_map() -> dict[bytes, bytes]:
    """Return an empty key-to-state map for a partition: a compact C table, or else a dict."""
    compiled = module()
    return {} if compiled is None else compiled.Table()


def keys_of(states: dict[bytes, bytes]) -> Sequence[bytes]:
    """Return a snapshot of the keys of `states`, unaffected by later changes to the map."""
    # A C table creates the key objects lazily.
    listed: Callable[[], Sequence[bytes]] | None = getattr(states, "listed", None)
    return list(states) if listed is None else listed()


def compiled_coordinator(routing: RoutingContext) -> Coordinator | None:
    """Create a coordinator's fast path, or return None without the C extension."""
    compiled = module()
    if compiled is None:
        return None
    settings, limits = routing.settings, routing.settings.limits
    return compiled.Coordinator(
        *routing.contexts.signing_params,
        limits.key_bytes,
        limits.value_bytes,
        limits.batch_keys,
        limits.batch_bytes,
        settings.times.linger_s,
        settings.r,
        settings.w,
    )
