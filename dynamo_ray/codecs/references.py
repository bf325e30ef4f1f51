"""Recognises Ray's references to objects, which no codec stores.

A reference works only while Ray tracks its holders, and Ray cannot track a stored copy. A reader of
that copy could wait for ever. An actor's handle is different: it works until the actor has ended.
"""

_ADVICE = "Ray cannot track a stored reference, so store the object itself, from ray.get()"


def advice(kind: type) -> str:
    """Return what to store instead of a reference of this type, or "" if it is no reference."""
    return _ADVICE if ("ray", "ObjectRef") in ancestry(kind) else ""


def ancestry(kind: type) -> list[tuple[str, str]]:
    """Return the package and the name of a class and of each of its bases."""
    return [(str(one.__module__).partition(".")[0], one.__name__) for one in kind.__mro__]
