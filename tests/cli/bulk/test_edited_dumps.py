"""Tests of loading dumps that were filtered, sorted, joined or edited."""

import base64
import csv
import json
from itertools import permutations
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from cli.bulk.csv_dump import OLD_HEADER
from cli.bulk.dump import _Result, _sink_for
from cli.bulk.dump_rows import DumpError
from cli.bulk.items import Columns, SizeLimits
from cli.bulk.part_files import open_source
from cli.bulk.whole_dump import WholeDump
from dynamo_ray.client.bulk_write import Item, Refusal
from dynamo_ray.process.runtime import wall_ms
from tests.cli.bulk.loading import loaded

STORED = Path(__file__).parents[2] / "stored"
LATER = 4102444800123
ROWS = [(b"007", b"=2*21", LATER), (b"two", b"'a", 0), (b"two", b"\xf8", 0)]
FORMS = pytest.mark.parametrize("form", ["ndjson", "csv"])
ROW = {"key": "k", "value": "v", "sibling": 0, "siblings": 1, "wall_ms": 5}


@pytest.fixture
def dumped(tmp_path):
    def lines(form, rows=ROWS, exact=False):
        keys, values, expiries = map(list, zip(*rows, strict=True))
        ordinary = {
            "sibling": [keys[:at].count(key) for at, key in enumerate(keys)],
            "siblings": list(map(keys.count, keys)),
            "wall_ms": [5] * len(keys),
        }
        more = {"version": [1] * len(keys)} if exact else ordinary
        file = tmp_path / f"dump.{form}"
        with _sink_for(file, exact, _Result(str(file))) as sink:
            sink.write({"key": keys, "value": values, **more, "expiry_ms": expiries})
            sink.close()
        return file.read_bytes().splitlines(keepends=True)

    return lines


@pytest.fixture
def load(tmp_path):
    """A function that returns what the loaded keys hold, if each had the value `old` before."""

    def stored(lines, name="piped", may_refuse=False, **options):
        lines = [x if isinstance(x, bytes) else json.dumps(x).encode() + b"\n" for x in lines]
        (file := tmp_path / name).write_bytes(b"".join(lines))
        keys = {}
        for one in WholeDump(open_source(file, None, Columns(**options), SizeLimits()), wall_ms):
            assert may_refuse or not isinstance(one, Refusal)
            if isinstance(one, Item):
                kept = keys.get(one.key, [(one.key, b"old", 0)]) if one.beside else []
                keys[one.key] = [*kept, (one.key, one.value, one.expiry_ms)]
        return sorted(row for rows in keys.values() for row in rows)

    return stored


@FORMS
@pytest.mark.parametrize("exact", [False, True])
def test_any_lines_in_any_order_give_what_they_show(dumped, load, form, exact):
    rows = ROWS[:2] if exact else ROWS
    lines = dumped(form, rows, exact)
    for size in range(1, len(lines) + 1):
        for order in permutations(range(len(lines)), size):
            shown = sorted(rows[at - 1] for at in order if at)
            assert load([lines[at] for at in order], exact=exact) == shown


@FORMS
def test_the_last_of_joined_dumps_wins(dumped, load, form):
    newer = [(b"two", b"x", 0), (b"two", b"y", 0)]
    assert load(dumped(form) + dumped(form, newer)) == [ROWS[0], *newer]
    assert load(sorted(dumped(form) * 2)) == ROWS


@FORMS
@pytest.mark.parametrize("exact", [False, True])
@pytest.mark.parametrize("start", [0, 1])
def test_ordinary_and_exact_rows_are_never_loaded_together(dumped, load, form, exact, start):
    for first, second in permutations([dumped(form), dumped(form, ROWS[:1], True)]):
        with pytest.raises(DumpError, match="exact keys"):
            load(first[start:] + second[start:], exact=exact)


@FORMS
def test_a_row_that_is_cut_off_is_never_loaded_wrongly(dumped, load, form):
    header, row, *_ = dumped(form)
    for end in range(len(row)):
        assert load([header, row[:end]], may_refuse=True) in ([], ROWS[:1])


def test_the_sibling_after_an_expired_one_replaces_the_stored_value(dumped, load):
    assert load(dumped("ndjson", [(b"k", b"a", 1), (b"k", b"b", 0)])) == [(b"k", b"b", 0)]


def test_stored_csv_loads_beside_older_rows_whose_apostrophes_are_data(dumped, load):
    new = (STORED / "csv2/dump.csv").read_bytes().splitlines(keepends=True)
    assert [line.strip() for line in new] == [
        x.strip() for x in cut(dumped("csv"), *range(1, 10), 11)
    ]
    old = [",".join(OLD_HEADER).encode() + b"\n", b"z,'=1,,,0,1,5,\n"]
    for lines in (old + new, new + old, old[1:] + new[1:], sorted(old + new)):
        assert load(lines) == [*ROWS, (b"z", b"'=1", 0)]


def test_text_stays_text_in_a_spreadsheet(dumped, load):
    texts = b"=1 +1-2 -A1 @SUM(1,2) '=1 'a 007 1e5 1.50 1/2 12:30 true MARCH1 $5 (5) 123456789012"
    rows = sorted((text, text, LATER) for text in texts.split())
    lines = dumped("csv", rows)
    table = list(csv.reader(line.decode("utf-8-sig") for line in lines))
    assert all(row[0][0] == row[1][0] == row[7][0] == "'" for row in table[1:])
    table[0] = [name.replace("_", " ").title() for name in table[0]]
    rearranged = [";".join(["note", *reversed(row), "\n"]).encode() for row in table]
    assert load(lines) == load(rearranged, "saved.csv") == rows
    with pytest.raises(DumpError, match="rounded expiry_ms"):
        load([line.replace(b"'%d" % LATER, b"4.10244E+12") for line in lines])


def test_rows_that_jq_has_rewritten_are_still_a_dump(load):
    for row in (ROW | {"note": 1}, {name: ROW[name] for name in ROW if name != "wall_ms"}):
        for document in (row, [row]):
            assert load([json.dumps(document, indent=2).encode()]) == [(b"k", b"v", 0)]


def test_parquet_without_its_metadata_is_still_a_dump(dumped, load, tmp_path):
    dumped("parquet")
    file = tmp_path / "dump.parquet"
    pq.write_table(pq.read_table(file).replace_schema_metadata(None), file)
    assert load([file.read_bytes()]) == ROWS


@pytest.mark.parametrize("more", [{}, {"unit": "kg"}, {"version": 2}, {"siblings": 2, "age": 9}])
def test_rows_of_other_tables_are_stored_whole(load, more):
    row = {"key": "k", "value": "7", **more}
    assert json.loads(load([row])[0][1]) == row


@pytest.mark.parametrize(
    "rows",
    [
        [{"key": None, "value": None}, {"key": "k", "value": "v"}],
        [{"key": "k", "value": "v", "expiry_ms": 0}],
        [{"key": "k", "value": "v"}, ROW],
        [ROW, {"key": "k", "value": "v", "unit": "kg"}],
    ],
)
def test_doubtful_rows_need_the_value_option(load, rows):
    with pytest.raises(DumpError, match="--value value"):
        load(rows)
    assert load(rows, value="value") == [(b"k", b"v", 0)]


@pytest.mark.parametrize(
    "edit", [{"value_base64": "AA=="}, *({"expiry_ms": x} for x in ("soon", -1, LATER // 1000))]
)
def test_an_ambiguous_edit_stops_the_load(load, edit):
    with pytest.raises(DumpError, match=next(iter(edit))):
        load([ROW | edit])


def test_edited_contents_of_a_shared_value_stop_the_load(load):
    flag = json.loads((STORED / "shared/dump.ndjson").read_bytes().splitlines()[1])
    assert load([flag | {"contents": False}])[0][1] == base64.b64decode(flag["value_base64"])
    with pytest.raises(DumpError, match="contents"):
        load([flag | {"contents": True}])


def test_a_dump_that_was_saved_in_another_encoding_stops_the_load(dumped, load, monkeypatch):
    monkeypatch.setattr("cli.bulk.part_files.check_whole_text", lambda *_: None)  # as for a pipe
    lines = dumped("csv", [(b"k", "Käse".encode(), 0)])
    with pytest.raises(DumpError, match="--encoding"):
        load([line.decode("utf-8-sig").encode("cp1252") for line in lines])


def cut(lines, *fields):
    return [b",".join(x.strip().split(b",")[n - 1] for n in fields) + b"\n" for x in lines]


def test_a_dump_with_fewer_columns_gives_what_it_shows(dumped, load):
    lines = dumped("csv", ROWS[:1])
    for end in (9, 10, 11):
        some = cut(lines, *range(1, end))
        assert load(some) == load(some[1:]) == ROWS[:1]
    assert load(cut(lines, 1, 2, 8, 11), "a.csv") == ROWS[:1]
    assert load(cut(lines, 1, 2, 11), "a.csv") == [(b"007", b"=2*21", 0)]
    assert not load(cut(dumped("csv", ROWS[2:]), 1, 2, 11), "a.csv", may_refuse=True)
    with pytest.raises(DumpError, match="`format` column"):
        load(cut(lines, 1, 2, 8), "a.csv", value="value")


@pytest.mark.parametrize("width", [2, 4, 7])
def test_apostrophes_that_may_be_data_get_a_warning(dumped, tmp_path, width):
    (file := tmp_path / "a.csv").write_bytes(b"".join(cut(dumped("csv"), *range(1, width + 1))))
    found = loaded(file, None, "value")
    assert "'007" in found.values and "apostrophe" in found.notes


@pytest.mark.parametrize("prefix", [b"d.csv:", b"2:", b"a/d.csv.gz:2:"])
def test_what_grep_puts_before_a_line_stops_the_load(dumped, load, prefix):
    lines = [prefix + line for line in dumped("csv")]
    for some in (lines, lines[1:], lines[2:], dumped("csv")[:1] + lines[2:]):
        with pytest.raises(DumpError, match="grep -h"):
            load(some)
    rows = [(prefix + b"k", b"v", 0)]
    assert load(dumped("csv", rows)[1:]) == rows


def test_no_pair_is_written_before_a_dump_stops_the_load_unless_rows_were_asked_for(tmp_path):
    def first(key):
        return next(iter(WholeDump(open_source(file, None, Columns(key), SizeLimits()), wall_ms)))

    (file := tmp_path / "a.json").write_text('{"key": "a", "value": "v"}\n' + json.dumps(ROW))
    with pytest.raises(DumpError):
        first(None)
    assert first("key").key == b"a"


@pytest.mark.parametrize("key", [None, "key"])
def test_tables_that_resemble_dumps_stay_tables(load, key):
    table = [b"key,value,expiry_ms\na,b,60000\n"]
    assert load(table, "a.csv", key=key, value="value") == [(b"a", b"b", 0)]
    tables = [b"key,value,%b\na,b,2\n" % name for name in (b"siblings", b"wall_ms")]
    for table in (*tables, b"key,name,,,2023,2024\na,b,,,1,2\n"):
        assert json.loads(load([table], "a.csv", key=key)[0][1])["key"] == "a"
