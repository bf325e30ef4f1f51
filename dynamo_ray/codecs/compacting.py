"""Copies Arrow data into buffers that hold its own values and nothing else.

A slice or a filter shares buffers with its source, and Arrow's writers store parts of them that no
row refers to: all the text behind a string view, unused dictionary entries, the start of the next
row as padding, and whatever lies under a null.

Below, `rows` is an int64 array of positions in ascending order, in which a null stands for a null.
"""

from bisect import bisect_right
from contextlib import suppress
from functools import cache
from itertools import groupby

import pyarrow as pa
import pyarrow.compute as pc

INLINE_BYTES = 12  # a view holds a string of up to this length itself
LONGEST_SCALE = 256  # more ordered categories than this are the rows' data, and no scale
KEPT_COUNT = 4096  # for tables of up to this many rows, the row numbers are made only once
_VIEW = pa.binary(16)


def compact_table(table: pa.Table) -> pa.Table:
    """Return a table with the same schema and values, which holds nothing else."""
    if not table.num_columns:
        return table
    return pa.Table.from_arrays([*map(compact_column, table.columns)], schema=table.schema)


def compact_column(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a column with the same type and values, which holds nothing else."""
    if column.num_chunks == 1:
        return pa.chunked_array([compact_array(column.chunk(0))])
    # Chunks that share a dictionary are joined, or each would store a part of it again.
    groups = (_joined([*group]) for _, group in groupby(column.chunks, _dictionaries))
    return pa.chunked_array([compact_array(one) for group in groups for one in group], column.type)


def compact_array(array: pa.Array) -> pa.Array:
    """Return an array with the same type and values, which holds nothing else.

    A short ordered dictionary keeps its unused entries, because they give the values their rank.
    """
    try:
        if isinstance(array, pa.RunEndEncodedArray):  # it may have far more rows than bytes
            ends, values = _own_runs(array)
            return _from_runs(array.type, len(array), ends, compact_array(values))
        return pa.concat_arrays([array]) if _is_plain(array) else _pick(array, _count(len(array)))
    except (pa.ArrowIndexError, pa.ArrowInvalid) as error:
        raise ValueError(f"the Arrow data is invalid: {error}") from error


def _children(array: pa.Array) -> list[pa.Array]:
    if isinstance(array, pa.ExtensionArray):
        return [array.storage]
    if isinstance(array, pa.StructArray | pa.UnionArray):
        return [array.field(at) for at in range(array.type.num_fields)]
    return [array.values] if array.type.num_fields else []


def _tree(array: pa.Array) -> list[pa.Array]:
    return [array, *(one for child in _children(array) for one in _tree(child))]


def _dictionaries(array: pa.Array) -> list[pa.Array]:
    return [one.dictionary for one in _tree(array) if isinstance(one, pa.DictionaryArray)]


def _joined(chunks: list[pa.Array]) -> list[pa.Array]:
    """Return the chunks as a single one, if Arrow can join them."""
    if len(chunks) > 1:
        with suppress(pa.ArrowException):  # such as offsets that outgrow their type
            return [pa.concat_arrays(chunks)]
    return chunks


def _is_plain(array: pa.Array) -> bool:
    """Return whether Arrow's own concatenation, which is faster, copies only the values."""
    if not array.type.num_fields and not isinstance(array, pa.ExtensionArray | pa.NullArray):
        return not array.null_count and type(array) not in _SHARING
    parts = (one for one in _tree(array) if not isinstance(one, pa.NullArray))
    return not any(one.null_count or type(one) in _SHARING for one in parts)


def _pick(array: pa.Array, rows: pa.Array) -> pa.Array:
    """Return a copy of these rows of an array, like `take`, but for every type and at any depth."""
    if isinstance(array, pa.ExtensionArray):
        return pa.ExtensionArray.from_storage(array.type, _pick(array.storage, rows))
    return _PICKERS.get(type(array), pa.Array.take)(array, rows)


def _views(array: pa.Array, rows: pa.Array) -> pa.Array:
    def slots(views: pa.Array) -> pa.Array:
        return pa.Array.from_buffers(_VIEW, len(views), views.buffers()[:2], offset=views.offset)

    # Rows that share their text go on sharing it.
    coded = slots(array).take(rows).dictionary_encode()
    distinct = coded.dictionary
    buffers = [*distinct.buffers(), *array.buffers()[2:]]
    texts = pa.Array.from_buffers(pa.binary_view(), len(distinct), buffers).cast(pa.large_binary())
    is_long = pc.greater(pc.binary_length(texts), INLINE_BYTES)
    copies = texts.filter(is_long).cast(pa.binary_view())
    picked = pc.replace_with_mask(distinct, is_long, slots(copies)).take(coded.indices)
    return pa.Array.from_buffers(array.type, len(rows), picked.buffers() + copies.buffers()[2:])


def _dictionary(array: pa.Array, rows: pa.Array) -> pa.Array:
    kind, indices = array.type, array.indices.take(rows)
    if kind.ordered and len(array.dictionary) <= LONGEST_SCALE:
        entries = compact_array(array.dictionary)
    else:
        used = _used(indices)
        entries = _pick(array.dictionary, used)
        indices = pc.index_in(indices.cast(pa.int64()), used).cast(kind.index_type)
    return pa.DictionaryArray.from_arrays(indices, entries, ordered=kind.ordered)


def _struct(array: pa.Array, rows: pa.Array) -> pa.Array:
    rows, fields = _unless_null(array, rows), []
    for field, child in zip(array.type, _children(array), strict=True):
        picked = _pick(child, rows)
        if not (field.nullable or child.null_count or _children(child) or type(child) in _SHARING):
            # Parquet's writer refuses a null here even below a null, so leave the zero.
            picked = pa.Array.from_buffers(child.type, len(rows), [None, *picked.buffers()[1:]])
        fields.append(picked)
    return _nested(array, rows, [], fields)


def _list(array: pa.Array, rows: pa.Array) -> pa.Array:
    rows, offsets = _unless_null(array, rows), array.offsets if len(array) else _count(1)
    starts = offsets.take(rows)
    ends, items = _spans(starts, pc.subtract(offsets[1:].take(rows), starts))
    width = pa.int64() if isinstance(array, pa.LargeListArray) else pa.int32()
    return _nested(array, rows, [ends.cast(width)], [_pick(array.values, items)])


def _fixed_size_list(array: pa.Array, rows: pa.Array) -> pa.Array:
    rows, size = _unless_null(array, rows), array.type.list_size
    _, items = _spans(pc.multiply(pc.add(rows, array.offset), size), pa.repeat(size, len(rows)))
    return _nested(array, rows, [], [_pick(array.values, items)])


def _list_view(array: pa.Array, rows: pa.Array) -> pa.Array:
    rows, width = _unless_null(array, rows), array.sizes.type
    starts, sizes = array.offsets.take(rows), array.sizes.take(rows).fill_null(0)
    used = _used(_spans(starts, sizes)[1])  # lists that overlap go on sharing their items
    starts = pc.index_in(starts.cast(pa.int64()), used).fill_null(0).cast(width)
    return _nested(array, rows, [starts, sizes], [_pick(array.values, used)])


def _union(array: pa.Array, rows: pa.Array) -> pa.Array:
    def numbers(kind: pa.DataType, buffer: int) -> pa.Array:
        buffers = [None, array.buffers()[buffer]]
        return pa.Array.from_buffers(kind, len(array), buffers, offset=array.offset).take(rows)

    kind, is_dense = array.type, array.type.mode == "dense"
    # A union has no nulls of its own, so a null is one of its first member.
    codes = numbers(pa.int8(), 1).fill_null(kind.type_codes[0])
    sources = numbers(pa.int32(), 2).cast(pa.int64()) if is_dense else rows
    members, offsets = [], _count(len(rows))
    for code, child in zip(kind.type_codes, _children(array), strict=True):
        is_own = pc.equal(codes, code)
        own = sources.filter(is_own) if is_dense else pc.if_else(is_own, sources, None)
        offsets = pc.replace_with_mask(offsets, is_own, _count(len(own)))
        members.append(_pick(child, own))
    buffers = [None, codes.buffers()[1], *[offsets.cast(pa.int32()).buffers()[1]] * is_dense]
    return pa.Array.from_buffers(kind, len(rows), buffers, children=members)


def _runs(array: pa.Array, rows: pa.Array) -> pa.Array:
    ends, values = _own_runs(array)
    bounds = ends.to_pylist()
    runs = [at if at is None else bisect_right(bounds, at) for at in rows.to_pylist()]
    coded = pc.run_end_encode(pa.array(runs, pa.int64()))
    return _from_runs(array.type, len(rows), coded.run_ends, _pick(values, coded.values))


def _own_runs(array: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Return the ends and the values of the runs within a slice, counted from its start."""
    first, count = array.find_physical_offset(), array.find_physical_length()
    ends = pc.subtract(array.run_ends.slice(first, count), array.offset)
    return pc.min_element_wise(ends, len(array)), array.values.slice(first, count)


def _from_runs(kind: pa.DataType, length: int, ends: pa.Array, values: pa.Array) -> pa.Array:
    children = [ends.cast(kind.run_end_type), values]
    return pa.Array.from_buffers(kind, length, [None], children=children)


def _nested(
    array: pa.Array, rows: pa.Array, numbers: list[pa.Array], children: list[pa.Array]
) -> pa.Array:
    """Return an array of the type of `array`, given its offsets or sizes, and its children."""
    validity = rows.is_valid().buffers()[1] if rows.null_count else None
    buffers = [validity, *(one.buffers()[1] for one in numbers)]
    return pa.Array.from_buffers(array.type, len(rows), buffers, children=children)


def _unless_null(array: pa.Array, rows: pa.Array) -> pa.Array:
    return pc.if_else(array.is_valid().take(rows), rows, None) if array.null_count else rows


def _count(length: int) -> pa.Array:
    """Return the numbers from 0 to `length` - 1."""
    return (
        pa.concat_arrays([_kept_count().slice(0, length)])
        if length <= KEPT_COUNT
        else _new_count(length)
    )


@cache
def _kept_count() -> pa.Array:
    return _new_count(KEPT_COUNT)


def _new_count(length: int) -> pa.Array:
    return pc.cumulative_sum(pa.repeat(1, length), start=-1)


def _used(positions: pa.Array) -> pa.Array:
    return positions.drop_null().unique().cast(pa.int64()).sort()


def _spans(starts: pa.Array, sizes: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Return the offsets of lists with these sizes, and the positions of all their items."""
    ends = pc.cumulative_sum(sizes.fill_null(0).cast(pa.int64()))
    offsets = pa.concat_arrays([_count(1), ends])
    total = offsets[-1].as_py()
    owners = pa.LargeListArray.from_arrays(offsets, pa.nulls(total)).value_parent_indices()
    return offsets, pc.add(_count(total), pc.subtract(starts, offsets[:-1]).take(owners))


# The arrays whose rows refer to data that other rows may use too, or that none uses.
_SHARING = {
    pa.StringViewArray: _views,
    pa.BinaryViewArray: _views,
    pa.DictionaryArray: _dictionary,
    pa.ListViewArray: _list_view,
    pa.LargeListViewArray: _list_view,
    pa.UnionArray: _union,
    pa.RunEndEncodedArray: _runs,
}
_PICKERS = _SHARING | {
    pa.StructArray: _struct,
    pa.ListArray: _list,
    pa.LargeListArray: _list,
    pa.MapArray: _list,
    pa.FixedSizeListArray: _fixed_size_list,
}
