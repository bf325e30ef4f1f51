"""A value that is a part of something larger is stored without the rest of it."""

from __future__ import annotations

import io
import re

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray import BadRequestError, codec

CODECS = "objects", "arrow", "cloudpickle"
ROWS = 40
MAILS = [f"<{number:02d}>@mail.example.org" for number in range(ROWS)]


def numbers_in(data):
    """Return the numbers of the addresses in stored bytes, or in the text of a value."""
    data = data if isinstance(data, bytes) else repr(data).encode()
    return {int(one) for one in re.findall(rb"<(\d\d)>@", data)}


def ints(values, kind="int32"):
    return pa.array(list(values), kind)


def every_third(array):
    return pa.array([at % 3 == 1 for at in range(len(array))])


def with_nulls(array):
    """Return a flat array in which some values lie under nulls."""
    validity = pa.array([at % 3 != 1 for at in range(len(array))]).buffers()[1]
    return pa.Array.from_buffers(array.type, len(array), [validity, *array.buffers()[1:]])


def as_list(items, kind=pa.ListArray, **options):
    return kind.from_arrays(range(len(items) + 1), items, **options)


def as_list_view(items, kind=pa.ListViewArray, **options):
    size = len(items)
    sizes = [min(2, at + 1) for at in range(size)]  # they overlap, and run backwards
    return kind.from_arrays(list(range(size))[::-1], sizes, items, **options)


def as_sparse_union(items):
    codes = ints((5 + at % 2 for at in range(len(items))), "int8")
    return pa.UnionArray.from_sparse(codes, [items, ints(range(len(items)))], ["a", "b"], [5, 6])


def as_dense_union(items):
    rows = range(len(items))
    codes, offsets = ints((at % 2 for at in rows), "int8"), ints(at // 2 for at in rows)
    return pa.UnionArray.from_dense(codes, offsets, [ints(rows), items])


def as_runs(items):
    ends = ints((2 * at + 2 for at in range(len(items))), "int16")
    return pa.RunEndEncodedArray.from_arrays(ends, items)[: len(items)]


LEAVES = {
    "string": lambda: pa.array(MAILS),
    "large_binary": lambda: pa.array(MAILS, pa.large_binary()),
    "fixed_size_binary": lambda: pa.array([one[:5].encode() for one in MAILS], pa.binary(5)),
    "string_view": lambda: pa.array(MAILS, pa.string_view()),
    "short and long views": lambda: pa.array(
        [None if at % 5 == 3 else one[: 5 + at % 2 * 20] for at, one in enumerate(MAILS)],
        pa.binary_view(),
    ),
    "text under nulls": lambda: with_nulls(pa.array(MAILS)),
    "bytes under nulls": lambda: with_nulls(pa.array(MAILS, pa.binary(len(MAILS[0])))),
    "category": lambda: pa.array(MAILS).dictionary_encode(),
    "category of Polars": lambda: pa.DictionaryArray.from_arrays(
        ints((None if at == 8 else ROWS - 1 - at for at in range(ROWS)), "uint32"),
        pa.array(MAILS, pa.string_view()),
    ),
}
NESTINGS = {
    "list": as_list,
    "large_list with nulls": lambda a: as_list(a, pa.LargeListArray, mask=every_third(a)),
    "fixed_size_list": lambda a: pa.FixedSizeListArray.from_arrays(a, 1),
    "fixed_size_list with nulls": lambda a: pa.FixedSizeListArray.from_arrays(
        a, 1, mask=every_third(a)
    ),
    "list_view": as_list_view,
    "large_list_view with nulls": lambda a: as_list_view(
        a, pa.LargeListViewArray, mask=every_third(a)
    ),
    "struct": lambda a: pa.StructArray.from_arrays([a], ["a"]),
    "struct with nulls": lambda a: pa.StructArray.from_arrays([a], ["a"], mask=every_third(a)),
    "map": lambda a: pa.MapArray.from_arrays(range(len(a) + 1), ints(range(len(a))), a),
    "sparse_union": as_sparse_union,
    "dense_union": as_dense_union,
    "run_ends": as_runs,
}


def check(column, name):
    table = pa.table({"mail": column}, metadata={"by": "test"})
    data = codec(name).encode(table)
    back = codec(name).decode(data)
    back.validate(full=True)
    assert back.schema.equals(table.schema, check_metadata=True)
    assert back.to_pylist() == table.to_pylist()
    assert numbers_in(data) == numbers_in(table.to_pylist())


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("leaf", LEAVES)
def test_rows_of_a_table_are_stored_without_the_other_rows(leaf, name):
    whole = LEAVES[leaf]()
    for column in (whole[7:8], whole[:1], whole[:0], whole, pa.chunked_array([whole[3:5]] * 2)):
        check(column, name)


@pytest.mark.parametrize("nesting", NESTINGS)
def test_nested_rows_are_stored_without_the_other_rows(nesting):
    for leaf in ("string", "string_view", "category"):
        whole = NESTINGS[nesting](LEAVES[leaf]())
        for name in CODECS:
            check(whole[7:12], name)


@pytest.mark.extended
@given(
    st.sampled_from(list(LEAVES)),
    st.lists(st.tuples(st.sampled_from(list(NESTINGS)), st.integers(0, 3)), max_size=3),
    st.lists(st.tuples(st.integers(0, 30), st.integers(0, 9)), min_size=1, max_size=3),
    st.sampled_from(CODECS),
)
def test_any_chunks_of_any_nested_type_hold_only_their_values(leaf, nestings, chunks, name):
    whole = LEAVES[leaf]()
    for nesting, offset in nestings:
        if not (nesting == "run_ends" and pa.types.is_run_end_encoded(whole.type)):
            whole = NESTINGS[nesting](whole[offset:])
    check(pa.chunked_array([whole.slice(*one) for one in chunks]), name)


@pytest.mark.parametrize("name", CODECS)
def test_extension_type_is_stored_without_the_other_rows(name):
    check(pa.json_(pa.string_view()).wrap_array(LEAVES["string_view"]())[7:8], name)


def test_chunks_keep_their_different_dictionaries():
    chunks = [pa.array(values).dictionary_encode() for values in (["b", "a"], ["c", "a"])]
    table = pa.table({"kind": pa.chunked_array(chunks)})
    assert codec("objects").decode(codec("objects").encode(table)) == table


@pytest.mark.parametrize("name", CODECS)
def test_what_rows_share_is_stored_once(name):
    text = "x" * 10_000
    category = pa.array([text]).dictionary_encode()
    view = pa.array([text], pa.string_view())
    slots = pa.py_buffer(view.buffers()[1].to_pybytes()[:16] * 50)
    for column in (
        pa.chunked_array([category] * 50),
        pa.Array.from_buffers(view.type, 50, [None, slots, view.buffers()[2]]),
        pa.ListViewArray.from_arrays([0] * 50, [1] * 50, pa.array([text])),
        pa.RunEndEncodedArray.from_arrays([50], [text]),
    ):
        assert len(codec(name).encode(pa.table({"text": column}))) < 15_000


def test_rows_that_take_no_bytes_are_not_expanded():
    rows = 2**50
    runs = pa.RunEndEncodedArray.from_arrays([rows], ["a"])
    nulls = pa.Array.from_buffers(pa.null(), rows, [None])
    data = codec("cloudpickle").encode(pa.table({"runs": runs, "nulls": nulls}))
    assert codec("cloudpickle").decode(data).num_rows == rows


def test_required_field_of_a_null_struct_can_still_be_written_to_parquet():
    field = pa.field("mail", pa.string(), nullable=False)
    mails = pa.array(MAILS)
    column = pa.StructArray.from_arrays([mails], fields=[field], mask=every_third(mails))
    check(column, "objects")
    back = codec("objects").decode(codec("objects").encode(pa.table({"user": column})))
    pq.write_table(back, io.BytesIO())


def test_index_beyond_its_dictionary_is_refused():
    column = pa.DictionaryArray.from_arrays([5], ["a"], safe=False)
    with pytest.raises(BadRequestError, match="invalid"):
        codec("objects").encode(pa.table({"kind": column}))


@pytest.mark.parametrize("name", CODECS)
def test_ordered_categories_keep_their_rank_across_values(name):
    sizes = pd.Categorical(["large", "small"], ["small", "medium", "large"], ordered=True)
    frame = pd.DataFrame({"size": sizes})
    rows = [frame[:1], frame[1:]]
    if name != "cloudpickle":
        rows = map(pa.table, rows)
    back = [codec(name).decode(codec(name).encode(row)) for row in rows]
    joined = pd.concat(one if name == "cloudpickle" else one.to_pandas() for one in back)["size"]
    assert list(joined.sort_values()) == ["small", "large"]
    assert list(joined > "medium") == [True, False]


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("count", [256, 257, 20_000])
def test_long_ordered_categorical_keeps_only_its_own_categories_in_their_order(name, count):
    scale = [f"user{count - at}@example.org" for at in range(count)]
    frame = pd.DataFrame({"mail": pd.Categorical([scale[200], scale[3]], scale, ordered=True)})
    data = codec(name).encode(frame if name == "cloudpickle" else pa.table(frame))
    back = codec(name).decode(data)
    mails = (back if name == "cloudpickle" else back.to_pandas())["mail"]
    assert list(mails) == [scale[200], scale[3]] and mails.min() == scale[3]
    assert data.count(b"@example.org") == (256 if count == 256 else 2)


FRAMES = {
    "text": lambda frame: frame,
    "category": lambda frame: frame.astype({"mail": "category"}),
    "Arrow": lambda frame: frame.astype({"mail": pd.ArrowDtype(pa.large_string())}),
    "index": lambda frame: frame.set_index("mail"),
    "index of categories": lambda frame: frame.astype({"mail": "category"}).set_index("mail"),
    "index with levels": lambda frame: frame.set_index(["mail", "n"], drop=False).drop(
        columns="mail"
    ),
}


@pytest.mark.parametrize("name", ["arrow", "cloudpickle"])
@pytest.mark.parametrize("form", FRAMES)
def test_row_of_a_data_frame_is_stored_without_the_other_rows(form, name):
    whole = FRAMES[form](pd.DataFrame({"mail": MAILS, "n": range(ROWS)}))
    row = whole.iloc[7:8]
    before = row.copy()
    data = codec(name).encode(row)
    back = codec(name).decode(data)
    assert numbers_in(data) == {7}
    assert (back.to_pandas() if name == "arrow" else back).to_dict() == row.to_dict()
    pd.testing.assert_frame_equal(row, before)


@pytest.mark.slow
def test_row_of_polars_is_stored_without_the_other_rows():
    pl = pytest.importorskip("polars", reason="needs Polars")
    whole = pl.DataFrame(
        {
            "text": MAILS,
            "category": pl.Series(MAILS, dtype=pl.Categorical),
            "list": [[one] for one in MAILS],
            "struct": [{"mail": one} for one in MAILS],
            "size": pl.Series(["L"] * ROWS, dtype=pl.Enum(["S", "M", "L"])),
        }
    )
    row = whole[7:8]
    data = codec("arrow").encode(row)
    back = pl.from_arrow(codec("arrow").decode(data))
    assert numbers_in(data) == {7} and (back.schema, back.rows()) == (row.schema, row.rows())
    row = row.with_columns(wide=pl.lit(2**100, pl.Int128))  # which pyarrow cannot read
    data = codec("cloudpickle").encode([row, row["list"]])
    back, column = codec("cloudpickle").decode(data)
    assert numbers_in(data) == {7} and (back.schema, back.rows()) == (row.schema, row.rows())
    assert (column.name, column.to_list()) == ("list", [[MAILS[7]]])


def test_parts_of_a_table_are_pickled_without_the_other_rows():
    views, categories = LEAVES["string_view"](), LEAVES["category"]()
    batch = pa.record_batch({"view": views, "category": categories})
    row = {"view": MAILS[7], "category": MAILS[7]}
    null = pa.array([*MAILS, None]).dictionary_encode()[ROWS]
    data = codec("cloudpickle").encode([views[7:8], batch[7:8], views[7], categories[7], null])
    array, rows, *scalars = codec("cloudpickle").decode(data)
    assert numbers_in(data) == {7}
    assert (array, rows.to_pylist()) == (views[7:8], [row])
    assert [one.as_py() for one in scalars] == [MAILS[7], MAILS[7], None]


@pytest.mark.parametrize("name", ["bytes", "objects", "cloudpickle"])
def test_numpy_view_is_stored_without_the_rest_of_its_base(name):
    whole = np.array(MAILS, "S").reshape(10, 4)
    for view, numbers in ((whole[1], {4, 5, 6, 7}), (whole[:2, 3], {3, 7}), (whole.T[3, 1:2], {7})):
        assert numbers_in(codec(name).encode(view)) == numbers


def test_some_fields_of_numpy_records_are_pickled_without_the_others():
    whole = np.array([*enumerate(MAILS)], [("n", "i4"), ("mail", "S30")])
    for part in (whole[["n"]], whole[["n"]][7], whole.view(np.recarray)[["n"]]):
        data = codec("cloudpickle").encode(part)
        back = codec("cloudpickle").decode(data)
        assert not numbers_in(data)
        assert (type(back), back.dtype, back.tolist()) == (type(part), part.dtype, part.tolist())
