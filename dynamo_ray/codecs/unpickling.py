"""Unpickles the values of the "cloudpickle" codec, including those of earlier releases.

A pickle names each class and function by its module. If you move or rename one that a public object
is pickled with, add a row to MOVED; tests/stored/test_pickles.py fails until then.
"""

import io
import pickle
from importlib import import_module
from types import ModuleType
from typing import Any

from dynamo_ray.codecs import bytecode
from dynamo_ray.errors import DecodeError

PACKAGE = "dynamo_ray."
# The paths in stored values, and where those things are now. A path is below the package, and is
# that of a module, of all modules in a package (with a final dot), or of one name (after a colon).
MOVED = {
    # up to 0.11
    "add_ons.langgraph.": "langgraph.",
    "admin.following_status": "admin.autoscaling_status",
    "crdt.": "add_ons.crdt.",
    "first_seen.": "add_ons.first_seen.",
    "redis.": "add_ons.redis.",
    # up to 0.10
    "cluster.reconfiguring": "cluster.changing.reconfiguring",
    "cluster.upgrading": "cluster.changing.upgrading",
    "langgraph.thread": "langgraph.threads.thread",
    # up to 0.6, and the first builds of 0.7
    "admin.redis_status": "add_ons.redis.admin.status",
    "client.blocking": "client.blocking.client",
    "client.blocking_exact": "client.exact.api",
    "client.crdt.": "add_ons.crdt.",
    "client.crdt.contents": "add_ons.crdt.payloads",
    "client.exact": "client.exact.api",
    "client.lock_driver": "client.exact.lock_driver",
    "client.locks": "client.exact.locks",
    "client.spans": "client.tracing.spans",
    "client.staleness": "client.tracing.staleness",
    "client.traces": "client.tracing.traces",
    "cluster.connecting:Way": "cluster.connecting.arguments:ConnectArguments",
    "cluster.deduplicating": "add_ons.first_seen.datasets",
    "cluster.redis_urls": "add_ons.redis.admin.urls",
    "codecs:_Guarded": "codecs:_Decoder",
    "codecs:_Typed": "codecs:_Encoder",
    "core.coordination.staleness:Seen": "core.coordination.staleness:Observation",
    "core.membership.charter:Charter": "core.membership.cluster_config:ClusterConfig",
    "core.membership.rolling:Found": "core.membership.rolling:MemberState",
    # 0.1
    "blocking": "client.blocking.client",
    "client": "client.async_client",
    "cluster": "cluster.lifecycle",
    "connecting": "cluster.connecting",
    "connecting:Way": "cluster.connecting.arguments:ConnectArguments",
    "core.charter:Charter": "core.membership.cluster_config:ClusterConfig",
    "core.pool": "core.membership.pool",
    "core.ring": "core.membership.ring",
    "found": "client.results",
    "survey": "admin.status",
    "tables": "cluster.datasets",
}
_PACKAGES = tuple(path for path in MOVED if path.endswith("."))
SEARCHED_BYTES = 4096  # in a longer value, searching takes longer than _Unpickler's calls


def decode(data: bytes) -> Any:
    """Return the value of a pickle. Raises DecodeError if it holds another Python's bytecode."""
    if len(data) <= SEARCHED_BYTES and data.find(b"dynamo_ray.") < 0:
        if data.find(b"CodeType") >= 0:
            _check_bytecode(data)
        return pickle.loads(data)
    unpickler = _Unpickler(io.BytesIO(data))
    unpickler.unchecked = data
    return unpickler.load()


def present_name(module: str, name: str) -> tuple[str, str]:
    """Return the module and the name of what a stored value calls `name` in our `module`."""
    path = module.removeprefix(PACKAGE)
    if moved := MOVED.get(f"{path}:{name}"):
        path, _, name = moved.partition(":")
    elif path in MOVED:
        path = MOVED[path]
    elif path.startswith(_PACKAGES):
        old = next(filter(path.startswith, _PACKAGES))
        path = MOVED[old] + path.removeprefix(old)
    return PACKAGE + path, name


class _Unpickler(pickle.Unpickler):
    unchecked: bytes | None = None  # the pickle, until its bytecode has been checked

    def find_class(self, module: str, name: str) -> Any:
        if module.startswith(PACKAGE):
            module, name = present_name(module, name)
        elif module.endswith("cloudpickle.cloudpickle"):  # Ray has a copy of that library
            if self.unchecked:  # only that library's functions make code objects
                _check_bytecode(self.unchecked)
                self.unchecked = None
            if name == "subimport":
                return _import
        return super().find_class(module, name)


def _import(name: str) -> ModuleType:
    """Import a module that a stored function refers to. One of ours that is gone is left empty.

    With `import dynamo_ray`, a function refers to each submodule that is named like any attribute
    in its code, such as `dynamo_ray.first_seen` for `exact.first_seen`, but never uses it.
    """
    try:
        return import_module(name)
    except ModuleNotFoundError as error:
        if not (error.name or "").startswith(PACKAGE):
            raise
        return ModuleType(name)


def _check_bytecode(data: bytes) -> None:
    marked = bytecode.python_in_mark(data)
    if (python := marked or bytecode.python_by_content(data)) != bytecode.RUNNING:
        release = "" if marked else " and dynamo_ray 0.11"
        problem = (
            f"the value holds bytecode of Python {python}, which would crash Python"
            f" {bytecode.RUNNING}; read it with the Python that wrote it{release}, and write it"
            ' again with another codec, such as "objects"'
        )
        error = DecodeError(b"", "cloudpickle", problem)
        error.args = (f'codec("cloudpickle"): {problem}',)  # only the caller knows the key
        raise error
