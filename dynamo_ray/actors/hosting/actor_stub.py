"""Wrapper classes that let actors start, and say what is wrong, if this package fails to import.

That can happen while `pip install` is replacing the package, and Ray would never restart a keeper
actor whose class fails to load or whose constructor raises. So the wrappers are pickled by value,
which lets them load without the package, and their constructor never raises.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any

from ray import cloudpickle

PAUSE_S = 10.0
# Ray keeps the pickled wrappers across upgrades, so the classes in the module below must keep
# their names and constructor arguments.
MEMBERS = "dynamo_ray.actors.members"
KEEPER = "dynamo_ray.actors.keeper.loop"
COMMON_METHODS = ("describe", "introduce", "learn", "handle", "reading", "pid", "stop")


class Stub:
    _module = MEMBERS

    def __init__(self, *args: Any) -> None:
        self.member: Any = None
        self.problem = ""
        gc.set_threshold(
            50_000
        )  # imports make no garbage, but would spend much time looking for it
        try:
            members = importlib.import_module(self._module)
            self.member = getattr(members, type(self).__name__)(*args)
        except BaseException as error:
            traceback.print_exc()
            self.problem = f"{type(error).__name__}: {error}"
            threading.Thread(target=_exit_later, daemon=True).start()


def _exit_later() -> None:
    """Exit with an error after a pause, so that the actor is restarted."""
    time.sleep(PAUSE_S)
    os._exit(1)


def _forwarder(name: str) -> Callable[..., Any]:
    def call(self: Stub, *args: Any) -> Any:
        if self.member is not None:
            return getattr(self.member, name)(*args)
        pid = os.getpid()
        known = {"describe": {"state": "failed", "problem": self.problem, "pid": pid}, "pid": pid}
        if name in ("stop", "leave"):
            return True
        if name not in known:
            raise RuntimeError(
                f"this {type(self).__name__} cannot handle {name}() because it failed to start"
                f" ({self.problem}); it restarts within {PAUSE_S:g} s, so try again later"
            )
        return known[name]

    call.__name__ = name
    return call


def restartable(name: str, *own_methods: str, module: str = MEMBERS) -> type:
    """Wrap the actor class `name` so that the actor can be restarted even if its startup fails."""
    methods = {one: _forwarder(one) for one in (*COMMON_METHODS, *own_methods)}
    return type(name, (Stub,), {**methods, "_module": module, "__module__": __name__})


cloudpickle.register_pickle_by_value(sys.modules[__name__])  # type: ignore[no-untyped-call]
