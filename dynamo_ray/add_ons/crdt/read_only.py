"""The lists and dicts that a shared dict hands out, which refuse changes that would be lost."""

from collections.abc import Iterable
from copy import deepcopy
from typing import Any, NoReturn

import msgpack


def _refuse(self: Any, *_: Any, **__: Any) -> NoReturn:
    raise TypeError(
        f"changing this {'list' if isinstance(self, list) else 'dict'} would not change the shared"
        " dict that it was read from; change its copy(), and assign that to the field"
    )


class ReadOnlyList(list[Any]):
    """A list in a shared dict. Its copies and pickles are plain lists."""

    __slots__ = ()
    __stored_as__ = list  # for the codecs
    append = extend = insert = remove = pop = clear = sort = reverse = _refuse
    __setitem__ = __delitem__ = __iadd__ = __imul__ = _refuse

    def copy(self) -> list[Any]:
        return deepcopy(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


class ReadOnlyDict(dict[Any, Any]):
    """A dict in a shared dict. Its copies and pickles are plain dicts."""

    __slots__ = ()
    __stored_as__ = dict
    update = setdefault = pop = popitem = clear = _refuse
    __setitem__ = __delitem__ = __ior__ = _refuse

    def copy(self) -> dict[Any, Any]:
        return deepcopy(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _AssignableList(ReadOnlyList):
    __slots__ = ()

    def __iadd__(self, other: Iterable[Any]) -> list[Any]:  # type: ignore[override, misc]
        return [*self.copy(), *other]

    def __imul__(self, count: int) -> list[Any]:  # type: ignore[override, misc]
        return self.copy() * count


class _AssignableDict(ReadOnlyDict):
    __slots__ = ()

    def __ior__(self, other: Any) -> dict[Any, Any]:  # type: ignore[override, misc]
        return self.copy() | dict(other)


def read_only(field: Any) -> Any:
    """Decode the content of a dict's field, with read-only lists and dicts at every depth."""
    if not isinstance(field, bytes):
        return field
    return msgpack.unpackb(
        field, strict_map_key=False, list_hook=ReadOnlyList, object_hook=ReadOnlyDict
    )


def assignable(value: Any) -> Any:
    """Let `+=` and `|=` make a new value from `value`, which `shared[field] += more` assigns."""
    if isinstance(value, ReadOnlyList):
        return _AssignableList(value)
    return _AssignableDict(value) if isinstance(value, ReadOnlyDict) else value
