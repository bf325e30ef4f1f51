"""Recognises Ray's references to objects and actors, which no codec stores.

A reference works only while Ray tracks its holders, and Ray cannot track a stored copy. A reader of
that copy could wait for ever.
"""

from __future__ import annotations

_OBJECT = "store the object itself, from ray.get()"
_ACTOR = "store the actor's name, for ray.get_actor()"
_ADVICE = {"ObjectRef": _OBJECT, "ActorHandle": _ACTOR, "ClientActorHandle": _ACTOR}


def advice(kind: type) -> str:
    """Return what to store instead of a reference of this type, or "" if it is no reference."""
    for package, name in ancestry(kind):
        if package == "ray" and name in _ADVICE:
            return f"Ray cannot track a stored reference, so {_ADVICE[name]}"
    return ""


def ancestry(kind: type) -> list[tuple[str, str]]:
    """Return the package and the name of a class and of each of its bases."""
    return [(str(one.__module__).partition(".")[0], one.__name__) for one in kind.__mro__]
