"""Describes Arrow column types as JSON, and merges the schemas of a dataset's blocks.

A type is a list of a name and parameters, such as ["list", ["float"]]. Arrow's own serialisation
is not used, because reading it runs the code of extension types, some of which unpickle.
"""

from typing import Any

import pyarrow as pa

from dynamo_ray.errors import WrongTypeError

types = pa.types
ColumnType = list[Any]
ColumnTypes = dict[str, ColumnType]

NULL: ColumnType = ["null"]
OBJECT: ColumnType = ["object"]  # Python objects of any type
INTEGERS = {
    f"{sign}int{bits}": range(2**bits) if sign else range(-(2 ** (bits - 1)), 2 ** (bits - 1))
    for bits in (8, 16, 32, 64)
    for sign in ("u", "")
}
FLOATS = ("halffloat", "float", "double")
TEXT = ("string", "string_view", "large_string")
BYTES = ("fixed_size_binary", "binary", "binary_view", "large_binary")
LISTS = ("fixed_size_list", "list", "large_list")
TENSORS = ("tensor", "arrow_tensor", "ragged_tensor")
UNITS = ("s", "ms", "us", "ns")
DECIMAL_DIGITS = 76
PICKLED = "ray.data.arrow_pickled_object"


def types_of(schema: pa.Schema) -> ColumnTypes:
    """Return the types of all columns. Raises WrongTypeError if one cannot be stored."""
    found: ColumnTypes = {}
    for field in schema:
        if field.name in found:
            raise WrongTypeError(f"several columns are named {field.name!r}; rename them")
        try:
            found[field.name] = described(field.type)
        except ValueError:
            raise WrongTypeError(
                f"the column {field.name!r} has type {field.type}, which cannot be read back;"
                " convert or drop the column"
            ) from None
        if found[field.name][:2] in (["tensor", ["date32"]], ["ragged_tensor", ["date32"]]):
            raise WrongTypeError(
                f"the column {field.name!r} holds lists of dates, which Ray Data damages when it"
                ' converts them from numpy; pass batch_format="pyarrow" to map_batches'
            )
    return found


def described(kind: pa.DataType) -> ColumnType:
    """Return an Arrow type as JSON, such as ["list", ["float"]]. Raises ValueError if unknown."""
    if isinstance(kind, pa.BaseExtensionType):
        return _extension(kind)
    if types.is_dictionary(kind):
        return ["dictionary", _inner(kind.value_type)]
    if types.is_struct(kind):
        return ["struct", {field.name: _inner(field.type) for field in kind}]
    if types.is_map(kind):
        return ["map", _inner(kind.key_type), _inner(kind.item_type)]
    if types.is_fixed_size_list(kind):
        return ["fixed_size_list", _inner(kind.value_type), kind.list_size]
    if types.is_list(kind) or types.is_large_list(kind):
        return ["list" if types.is_list(kind) else "large_list", _inner(kind.value_type)]
    if types.is_decimal(kind):
        return ["decimal", kind.precision, kind.scale]
    if types.is_fixed_size_binary(kind):
        return ["fixed_size_binary", kind.byte_width]
    if types.is_timestamp(kind):
        return ["timestamp", kind.unit, kind.tz]
    if types.is_time(kind) or types.is_duration(kind):
        return ["time" if types.is_time(kind) else "duration", kind.unit]
    name = str(kind).partition("[")[0]
    if name not in (*INTEGERS, *FLOATS, *TEXT, *BYTES, "null", "bool", "date32", "date64"):
        raise ValueError(name)
    return [name]


def _inner(kind: pa.DataType) -> ColumnType:
    if (found := described(kind)) == OBJECT:
        raise ValueError("nested Python objects")
    return found


def _extension(kind: pa.BaseExtensionType) -> ColumnType:
    storage = kind.storage_type
    match kind.extension_name:
        case name if name == PICKLED:
            return OBJECT
        case "ray.data.arrow_tensor" | "ray.data.arrow_tensor_v2":
            return ["tensor", _inner(storage.value_type), list(kind.shape)]
        case "ray.data.arrow_variable_shaped_tensor":
            return ["ragged_tensor", _inner(storage.field("data").type.value_type), len(kind.shape)]
        case "arrow.fixed_shape_tensor" if (order := kind.permutation or []) == sorted(order):
            return ["arrow_tensor", _inner(storage.value_type), list(kind.shape)]
        case "arrow.uuid":
            return ["uuid"]
        case "arrow.json":
            return described(storage)
    raise ValueError(kind.extension_name)


def shown(kind: Any) -> str:
    """Format a column type for an error message, such as `list(float32)`."""
    if isinstance(kind, dict):
        return ", ".join(f"{name}: {shown(one)}" for name, one in kind.items())
    if not (isinstance(kind, list) and kind and isinstance(kind[0], str)):
        return str(kind)
    name = f"float{16 << FLOATS.index(kind[0])}" if kind[0] in FLOATS else kind[0]
    return f"{name}({', '.join(map(shown, kind[1:]))})" if kind[1:] else name


def is_plain(kind: ColumnType) -> bool:
    """Return whether values of this column type survive a JSON round trip without a schema."""
    if kind[0] == "struct":
        return all(map(is_plain, kind[1].values()))
    if kind[0] in (*LISTS, "dictionary"):
        return is_plain(kind[1])
    return kind[0] in (*INTEGERS, *TEXT, "double", "bool", "null", "object")


def merged(old: ColumnTypes, new: ColumnTypes, is_json: bool) -> ColumnTypes:
    """Merge two schemas into column types that can hold the rows of both `old` and `new`.

    A column whose two types conflict gets the generic type OBJECT. For JSON rows (`is_json`), such
    a conflict raises WrongTypeError unless JSON represents both types natively. A timestamp, for
    example, could not be decoded once its column type is lost.
    """
    both = dict(old)
    for name, kind in new.items():
        try:
            both[name] = common(old.get(name, NULL), kind)
        except ValueError:
            if is_json and not (is_plain(old[name]) and is_plain(kind)):
                raise WrongTypeError(
                    f"the column {name!r} has type {shown(kind)}, but {shown(old[name])} in other"
                    " rows with this prefix; convert the column, use another prefix, or delete"
                    ' those rows (rows written with codec="objects" may differ)'
                ) from None
            both[name] = OBJECT
    return both


def common(one: ColumnType, other: ColumnType) -> ColumnType:
    """Return a column type that can hold the values of both types, or raise ValueError."""
    if one == other or NULL in (one, other):
        return other if one == NULL else one
    names = {one[0], other[0]}
    if "dictionary" in names:
        return common(*(kind[1] if kind[0] == "dictionary" else kind for kind in (one, other)))
    if names <= INTEGERS.keys():
        ends = [INTEGERS[name][at] for name in names for at in (0, -1)]
        for name, span in INTEGERS.items():
            if all(end in span for end in ends):
                return [name]
    # Not float32: it is stored in its shortest form, and 0.1 is another number as float64.
    elif names <= {*INTEGERS, "double"}:
        return ["double"]
    elif names <= {*TEXT} or names <= {*BYTES}:
        return ["large_string" if one[0] in TEXT else "large_binary"]
    elif names <= {*LISTS}:
        return ["large_list" if "large_list" in names else "list", common(one[1], other[1])]
    elif names == {"struct"}:
        left, right = one[1], other[1]
        return ["struct", {n: common(left.get(n, NULL), right.get(n, NULL)) for n in left | right}]
    elif names == {"decimal"}:
        scale = max(one[2], other[2])
        if (digits := max(one[1] - one[2], other[1] - other[2]) + scale) <= DECIMAL_DIGITS:
            return ["decimal", digits, scale]
    elif names in ({"timestamp"}, {"time"}, {"duration"}) and one[2:] == other[2:]:
        return max(one, other, key=lambda kind: UNITS.index(kind[1]))
    # Tensors of a fixed shape are stored flat, so only the shape of a vector is evident.
    elif is_vector(one) and is_vector(other):
        return ["ragged_tensor", common(one[1], other[1]), 1]
    # Ray turns lists into tensors in some blocks only.
    elif all(kind[0] in LISTS or is_vector(kind) for kind in (one, other)):
        return ["list", common(one[1], other[1])]
    raise ValueError("no common type")


def is_vector(kind: ColumnType) -> bool:
    """Return whether `kind` is a tensor of one dimension."""
    return kind[0] in TENSORS and (kind[2] if isinstance(kind[2], int) else len(kind[2])) == 1


def with_doubles(kind: ColumnType) -> ColumnType:
    """Return `kind` with float64 in place of each narrower float."""
    if kind[0] == "struct":
        return ["struct", {name: with_doubles(one) for name, one in kind[1].items()}]
    if kind[0] == "map":
        return ["map", kind[1], with_doubles(kind[2])]
    if kind[0] in (*LISTS, *TENSORS, "dictionary"):
        return [kind[0], with_doubles(kind[1]), *kind[2:]]
    return ["double"] if kind[0] in FLOATS else kind
