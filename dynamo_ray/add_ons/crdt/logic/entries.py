"""The representation of sets, dicts and flags as CRDT entries, and the edits that change them.

    item                        an item of a set: str, bytes or int
    ()                          a flag that is set
    (field,)                    a field of a dict that holds a set, possibly an empty one
    (field, item)               an item of that set
    (field, wall ms, packed)    a value that was assigned to the field; a default's time is negated

The shapes do not overlap, so a write of the wrong type cannot damage a key's entries.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from operator import itemgetter
from typing import Any, NamedTuple

from dynamo_ray.add_ons.crdt.logic.names import Name
from dynamo_ray.add_ons.crdt.logic.value import Entry, Kind, Value

Item = str | bytes | int
Field = bytes | frozenset[Item]
"""The content of a dict's field: a packed value or a set."""
FLAG: Entry = ()
ANYTHING = None
"""The wildcard in `Edit.scope`, which covers every entry."""
_ITEM_TYPES: set[type] = {str, bytes, int}
_TUPLE_TYPES: dict[int, list[set[type]]] = {
    0: [],
    1: [{str}],
    2: [{str}, _ITEM_TYPES],
    3: [{str}, {int}, {bytes}],
}


class Edit(NamedTuple):
    """A change to a CRDT set, dict or flag: entries to add, and a predicate for those to remove.

    `scope` lists the set items or dict fields that the edit might remove. The default is all.
    """

    adds: tuple[Entry, ...] = ()
    removes: Callable[[Entry], bool] | None = None
    scope: Collection[Hashable] = (ANYTHING,)


def subjects_of(entry: Entry) -> tuple[Hashable, ...]:
    """Return the targets that a removal could name to delete the CRDT element `entry`.

    These are `entry` itself and the wildcard ANYTHING. If `entry` is stored under a dict key, that
    key is a third target, written `(key,)`.
    """
    if type(entry) is tuple and len(entry) > 1:
        return entry, entry[:1], ANYTHING
    return entry, ANYTHING


def names_to_remove(edit: Edit, siblings: Iterable[Value]) -> dict[Name, Entry]:
    """Return {id: entry} for the CRDT entries that `edit` removes from any of the `siblings`."""
    found: dict[Name, Entry] = {}
    if edit.removes is not None:
        # Search each sibling, not their merge. An entry that one sibling has removed or
        # deduplicated can reappear, for example if that sibling reached fewer than W nodes.
        for sibling in siblings:
            found |= sibling.find(edit.removes)
    return found


def finds_all(edit: Edit, found: Iterable[Entry]) -> bool:
    """Return whether each item or field that `edit` removes is among `found`, or is added anew."""
    if edit.removes is None:
        return True
    met = {subject for entry in edit.adds for subject in subjects_of(entry)}
    for entry in found:
        if type(entry) is not tuple or len(entry) == 2:
            met.add(entry)
        elif len(entry) == 3:  # of a field that holds a set, any item may be missing
            met.add(entry[:1])
    return ANYTHING not in edit.scope and met.issuperset(edit.scope)


def are_valid(entries: Collection[Any]) -> bool:
    """Return whether each decoded entry is a well-formed set item, dict field or flag."""
    if not (other_types := set(map(type, entries)) - _ITEM_TYPES):
        return True
    tuples = [entry for entry in entries if type(entry) is tuple]
    lengths = set(map(len, tuples))
    if other_types != {tuple} or not lengths <= _TUPLE_TYPES.keys():
        return False
    for length in lengths:  # column by column, which is several times quicker
        alike = [entry for entry in tuples if len(entry) == length]
        for at, allowed in enumerate(_TUPLE_TYPES[length]):
            if not set(map(type, map(itemgetter(at), alike))) <= allowed:
                return False
    return True


def kind_of(entry: Entry) -> Kind:
    if type(entry) is not tuple:
        return Kind.SET
    return Kind.DICT if entry else Kind.FLAG


def shown_kind(value: Value, wanted: Kind | None = None) -> Kind:
    """Infer from its entries whether the CRDT `value` is a set, a dict or a flag.

    A CRDT can be empty, or can hold mixed entries if clients wrote it as different types. `wanted`,
    if given, is returned if the CRDT is empty or has any entry of that type.
    """
    kinds = set()
    for entry in value.entries():
        kinds.add(kind_of(entry))
        if wanted in kinds:
            return wanted
    return min(kinds, default=wanted or value.kind)


# ---- sets. `field` names the dict's field that holds the set, or is None for a set of its own.


def items_in(entries: Iterable[Any], field: str | None) -> frozenset[Item]:
    if field is None:
        return frozenset([entry for entry in entries if type(entry) is not tuple])
    return frozenset([entry[1] for entry in entries if _is_item_of(field, entry)])


def add_items(items: Iterable[Item], field: str | None) -> Edit:
    if field is None:
        return Edit(tuple(items))
    pairs = [(field, item) for item in items]
    return Edit(((field,), *pairs) if pairs else ())


def remove_items(items: Collection[Any], field: str | None) -> Edit:
    scope = items if field is None else [(field, item) for item in items]
    return remove_matching(items.__contains__, field)._replace(scope=scope)


def remove_matching(matches: Callable[[Any], bool], field: str | None) -> Edit:
    if field is None:
        return Edit(removes=lambda entry: type(entry) is not tuple and matches(entry))

    def removes(entry: Any) -> bool:
        return _is_item_of(field, entry) and matches(entry[1])

    return Edit(removes=removes, scope=[(field,)])


def _is_item_of(field: str, entry: Entry) -> bool:
    return type(entry) is tuple and len(entry) == 2 and entry[0] == field


# ---- dicts


def fields_in(entries: Iterable[Any]) -> dict[str, Field]:
    """Build a CRDT dict's {field: value} from its entries, sorted by field.

    If a field has concurrent values, a nested set takes priority. Otherwise the last write wins.
    """
    fields: dict[str, Field] = {}
    sets: dict[str, set[Item]] = {}
    assigned = []
    for entry in entries:
        if kind_of(entry) != Kind.DICT:
            continue
        if len(entry) == 3:
            assigned.append(entry)
        else:
            sets.setdefault(entry[0], set()).update(entry[1:])
    fields.update((field, packed) for field, _, packed in sorted(assigned))
    fields.update((field, frozenset(items)) for field, items in sets.items())
    return dict(sorted(fields.items()))


def assign(fields: Mapping[str, Field], wall_ms: int) -> Edit:
    """Return the edit that sets these fields of a CRDT dict, replacing the values seen so far."""
    adds: list[Entry] = []
    for field, content in fields.items():
        if isinstance(content, bytes):
            adds.append((field, wall_ms, content))
        else:
            adds += [(field,), *((field, item) for item in content)]
    return remove_fields(fields.keys())._replace(adds=tuple(adds))


def assign_defaults(fields: Mapping[str, Field], wall_ms: int) -> Edit:
    """Return the edit that gives missing fields a value, and replaces none that it has not seen."""
    # With the time negated, any assignment wins over a default, and so does an earlier default.
    return Edit(assign(fields, -wall_ms).adds)


def remove_fields(fields: Collection[str] | None) -> Edit:
    """Return the edit that removes these fields, or all fields if `fields` is None."""

    def removes(entry: Any) -> bool:
        return kind_of(entry) == Kind.DICT and (fields is None or entry[0] in fields)

    return Edit((), removes, [ANYTHING] if fields is None else [(field,) for field in fields])


# ---- flags

SET_FLAG = Edit((FLAG,))
CLEAR_FLAG = Edit(removes=lambda entry: entry == FLAG)
