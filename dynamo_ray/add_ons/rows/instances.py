"""Hands a table's row to the class that is its codec, which converts and validates it.

A table has no sets, enums or instances, and Ray chooses between lists and arrays. So a cell first
gets the form that its field names. Any other cell reaches the class as it is.
"""

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from pathlib import PurePath
from typing import Any

from dynamo_ray.codecs import arrays, converters, records
from dynamo_ray.codecs.converters import Converter, MismatchError, construct

# The results of `_fits` within one cell, without which nested unions take exponential time. Each
# is kept with its part of the cell, so that no id is reused.
_fitting: ContextVar[dict[tuple[int, int], tuple[Any, bool]]] = ContextVar("fitting")


def from_cell(field: Converter, cell: Any, in_pydantic: bool = False) -> Any:
    """Return a row or cell in the form of `field`. Within pydantic, only arrays need our help."""
    if cell is None or type(field) is Converter:
        return cell
    if isinstance(field, converters.OneOf):
        token = _fitting.set(_fitting.get({}))
        try:
            return _member(field, cell, in_pydantic)
        finally:
            _fitting.reset(token)
    if isinstance(field, converters.Leaf) and _is_array(field.kind):
        is_sequence = isinstance(cell, list | field.kind)
        return construct(_array, cell, getattr(field, "scalar", None)) if is_sequence else cell
    if _is_array(type(cell)):
        cell = listed(cell)
    match field, cell:
        case records.Model(kind=kind, fields=fields), _ if kind.__pydantic_root_model__:
            root = partial(from_cell, fields["root"], cell)
            return (
                root(True)
                if in_pydantic
                else _validated(partial(construct, kind.model_validate), root)
            )
        case records.Instance() as record, dict():
            return _instance(record, cell, in_pydantic)
        case records.Record(fields=fields), dict():
            return {n: _part(fields.get(n), n, one, in_pydantic) for n, one in cell.items()}
        case converters.Dictionary(key=key, item=item), dict():
            return {
                from_cell(key, name, in_pydantic): _part(item, name, one, in_pydantic)
                for name, one in cell.items()
                # Arrow gives each dict the keys of all the others.
                if one is not None or in_pydantic or _fits(item, None)
            }
        case converters.Collection(kinds=kinds, item=item), _ if type(cell) in (list, *kinds):
            if type(item) is converters.Leaf and {item.kind}.issuperset(map(type, cell)):
                items = list(cell)
            else:
                items = [_part(item, n, one, in_pydantic) for n, one in enumerate(cell)]
            return construct(type(cell) if in_pydantic or type(cell) in kinds else kinds[0], items)
        case converters.FixedTuple(items=parts), list() | tuple() if len(cell) == len(parts):
            return tuple(_part(one, n, cell[n], in_pydantic) for n, one in enumerate(parts))
    return cell if in_pydantic else _scalar(field, cell)


def listed(cell: Any) -> Any:
    """Return `cell` with a list in place of each numpy array."""
    if _is_array(type(cell)):
        if cell.dtype.str.endswith("[ns]"):  # `tolist` would turn these times into integers
            coarse = cell.astype(f"{cell.dtype.kind}8[us]")
            return list(cell) if (coarse < cell).any() else coarse.tolist()
        return listed(cell.tolist()) if cell.dtype.kind == "O" else cell.tolist()
    if type(cell) is dict:
        return {name: listed(one) for name, one in cell.items()}
    return [*map(listed, cell)] if type(cell) is list else cell


def _part(field: Converter | None, name: Any, cell: Any, in_pydantic: bool) -> Any:
    try:
        return cell if field is None else from_cell(field, cell, in_pydantic)
    except MismatchError as error:
        error.path = f".{name}{error.path}"
        raise


def _validated(validate: Callable[[Any], Any], cells: Callable[[bool], Any]) -> Any:
    """Give pydantic the cells as they are, or else in their fields' forms, as strict ones need."""
    plain = cells(True)
    try:
        return validate(plain)
    except MismatchError:
        with suppress(MismatchError):
            return validate(cells(False))
        raise


def _instance(record: records.Instance, row: dict[str, Any], in_pydantic: bool) -> Any:
    names, by_name, by_alias = records.field_names(record), True, True
    # If one field's alias is another's name, pydantic would read that column for both.
    if is_ambiguous := any(names[name] != name for name in record.fields):
        aliases = records.field_names(record, by_name=False)
        by_alias = any(name in aliases and name not in record.fields for name in row)
        by_name = not by_alias
        names = aliases if by_alias else {name: name for name in record.fields}
    cells = partial(_cells, record, row, names)
    if in_pydantic and not is_ambiguous:
        return cells(True)
    create = partial(_create, record, by_name=by_name, by_alias=by_alias)
    return _validated(create, cells) if records.is_pydantic(record.kind) else create(cells(False))


def _cells(
    record: records.Instance, row: dict[str, Any], names: dict[str, str | None], in_pydantic: bool
) -> dict[str, Any]:
    if is_pydantic := records.is_pydantic(record.kind):
        computed = record.kind.__pydantic_decorators__.computed_fields
        if left_out := {*computed, *(one.info.alias for one in computed.values())} - names.keys():
            row = {name: one for name, one in row.items() if name not in left_out}
    cells = {
        name: _part(record.fields.get(names.get(name) or ""), name, one, in_pydantic)
        for name, one in row.items()
    }
    unknown = [name for name in row if name not in names]
    if isinstance(record, records.Dataclass) and record.keeps_extra:
        cells[records.EXTRA_FIELDS] = {name: cells.pop(name) for name in unknown}
    elif unknown and not _takes_other_columns(record):
        for name in unknown:
            if cells.pop(name) is not None:  # Arrow gives each row the fields of all the others
                raise MismatchError(
                    f"has the column {name!r:.60}, which {record.kind.__name__} lacks; add that"
                    " field, or drop the column" + ', or set extra="ignore"' * is_pydantic
                )
    elif not in_pydantic and (records.pydantic_config(record.kind) or {}).get("extra") == "forbid":
        return {name: one for name, one in cells.items() if name in names or one is not None}
    return cells


def _create(record: records.Instance, cells: dict[str, Any], **options: bool) -> Any:
    if not isinstance(record, records.Dataclass):
        return construct(record.kind.model_validate, cells, **options)
    later = {name: cells.pop(name) for name in record.fields.keys() - record.parameters & {*cells}}
    made = record.create(cells, **options)
    for name, one in later.items():
        object.__setattr__(made, name, one)
    return made


def _takes_other_columns(record: records.Instance) -> bool:
    """Return whether a class has a setting or code of its own for columns that are no fields."""
    if (config := records.pydantic_config(record.kind)) is None:
        return False
    if config.get("extra") == "allow":
        return isinstance(record, records.Model)  # those of a dataclass are not stored
    validators = record.kind.__pydantic_decorators__.model_validators.values()
    return bool(
        config.get("extra")
        or getattr(record.kind, "__pydantic_custom_init__", False)
        or any(one.info.mode != "after" for one in validators)
    )


def _member(union: converters.OneOf, cell: Any, in_pydantic: bool) -> Any:
    if type(cell) is float:
        if any(type(one) is Converter or one == converters.Leaf(float) for one in union.members):
            return cell
        if cell != cell and union.is_optional:  # numpy's way to hold a gap among integers
            return None
    if len(union.members) == 1:
        return from_cell(union.members[0], cell, in_pydantic)
    members, errors = union.members, []
    if in_pydantic and _has_dict(cell):
        # One member's form lacks the nulls of the others, so use it only if no other can be meant.
        fitting = [one for one in members if _fits(one, cell)]
        if len(fitting) == 1:
            return from_cell(fitting[0], cell, True)
        if fitting:
            return listed(cell)
        in_pydantic = not any(_fits_in_part(one, cell) for one in members)  # it would drop columns
    elif isinstance(cell, dict) and all(isinstance(one, records.Instance) for one in members):
        members = sorted(members, key=partial(_unknown_columns, cell))
    for member in members:
        try:
            made = from_cell(member, cell, in_pydantic)
            if not in_pydantic:
                member.convert(made, True)
            elif _has_dict(cell):
                return listed(cell)  # a validator of the outer model may make it fit
            if made is not cell or not in_pydantic:
                return made
        except MismatchError as error:
            errors.append(f"{error!s:.200}")
    if errors and isinstance(cell, dict | list):
        raise MismatchError(f"fits no type of its union ({'; '.join(errors)})")
    return cell


def _fits(field: Converter, cell: Any) -> bool:
    known, key = _fitting.get({}), (id(field), id(cell))
    if key not in known:
        known[key] = cell, False
        with suppress(MismatchError):
            field.convert(from_cell(field, cell), True)
            known[key] = cell, True
    return known[key][1]


def _fits_in_part(field: Converter, cell: Any) -> bool:
    """Return whether a class takes a cell without the columns that it lacks."""
    if not isinstance(field, records.Instance) or not isinstance(cell, dict):
        return False
    names = records.field_names(field)
    return _fits(field, {name: one for name, one in cell.items() if name in names})


def _has_dict(cell: Any) -> bool:
    if isinstance(cell, list | tuple) or (_is_array(type(cell)) and cell.dtype.kind == "O"):
        return any(map(_has_dict, cell))
    return isinstance(cell, dict)


def _unknown_columns(row: dict[str, Any], field: Converter) -> int:
    return len(row.keys() - records.field_names(field).keys())


def _scalar(field: Converter, cell: Any) -> Any:
    if isinstance(field, converters.Leaf):
        if field.kind is int and type(cell) is float and cell.is_integer():
            return int(cell)  # beside a gap, pandas holds 3 as 3.0
        if type(cell) is str and issubclass(field.kind, PurePath):
            return field.kind(cell)
    with suppress(MismatchError):  # the class may convert it
        return field.convert(cell, False)
    return cell


def _is_array(kind: type) -> bool:
    return kind.__name__ == "ndarray" and arrays.is_numpy(kind)


def _array(cell: Any, scalar: type | None) -> Any:
    import numpy as np
    import pyarrow as pa

    found = np.asarray(cell)
    if scalar is None or issubclass(found.dtype.type, scalar) or found.dtype.kind not in "iuf":
        return found
    # Unlike numpy, Arrow refuses to cut off a fraction or to wrap an integer around.
    flat = pa.array(found.ravel()).cast(pa.from_numpy_dtype(scalar))
    return flat.to_numpy(zero_copy_only=False, writable=True).reshape(found.shape)
