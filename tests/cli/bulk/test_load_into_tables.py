"""Rows that `load` puts into a table of `write_dataset` get its format, or are refused."""

import json
from dataclasses import dataclass
from itertools import product
from types import SimpleNamespace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import dynamo_ray
from dynamo_ray.add_ons.rows.catalog import Format
from dynamo_ray.add_ons.rows.column_types import described
from dynamo_ray.add_ons.rows.loading import RowConverter
from dynamo_ray.errors import BadRequestError, UnavailableError
from dynamo_ray.testing import InProcessCluster
from tests.add_ons.rows.every_type import DAY, EVERY

pytestmark = pytest.mark.extended
PARTITIONS = 4
ROWS = pa.table({"id": [1], "spend": [0.5], "day": [DAY], "zip": ["01"], "tags": [[1]]})
HEADER = "id,spend,day,zip,tags\n"
CORRECTED = HEADER + "1,2.5,2026-03-04,007,[2]\n"


@dataclass
class Spend:
    spend: float


class OwnJson:
    decode = staticmethod(json.loads)

    def encode(self, row):
        return json.dumps(row).encode()


class Table:
    def __init__(self, dr, client):
        self.dr, self.client = dr, client

    def write(self, rows, codec, prefix="t:"):
        blocks = [rows[at : at + 1] for at in range(len(rows))]
        dataset = SimpleNamespace(tasks=[blocks], write_datasink=None, schema=lambda **_: None)
        dynamo_ray.write_dataset(dataset, "carts", key="id", prefix=prefix, codec=codec)
        return self.stored()

    def load(self, text, *options, prefix="t:"):
        words = "-", "--format", "csv", "--key", "id", "--prefix", prefix, *options
        return self.dr("load", *words, stdin=text.encode())

    def forget_codec(self, keeps_record=True):
        record = json.loads(self.client.exact.get(key := "dynamo-ray:columns:t:").value)
        del record["codec"]
        self.client.exact.update(
            key, lambda _: json.dumps(record).encode() if keeps_record else None
        )

    def stored(self):
        return {key: found.value for key, found in self.client.scan("")}


@pytest.fixture
def table(dr, carts, monkeypatch):
    module = "dynamo_ray.actors.ray_data.datasets"
    monkeypatch.setattr(f"{module}.write_to", lambda data, write: map(write, data.tasks))
    with dynamo_ray.connect("carts", timeout_s=30) as client:
        yield Table(dr, client)
        client.delete_many([*client.keys("")])
        for key in [*client.exact.keys("")]:
            client.exact.delete(key)


@pytest.mark.parametrize("codec", [None, "objects"])
def test_export_gives_the_bytes_of_write_dataset(table, tmp_path, codec):
    rows = EVERY.append_column("limit", [[float("inf") if codec else 1.0] * 3])
    before = table.write(rows, codec)
    table.client.delete_many(before)
    pq.write_table(rows, file := tmp_path / "rows.parquet")
    done = table.dr("load", str(file), "--key", "id", "--prefix", "t:")
    assert done.code == 0, done.err
    assert table.stored() == before


@pytest.mark.parametrize("codec", ["json", "objects", "cloudpickle"])
def test_cells_of_csv_get_the_types_of_the_table(table, codec):
    table.write(ROWS, codec)
    assert table.load(HEADER + "1.0,2,2026-03-04,007,[2]\n2,,,,\n").code == 0
    day = "2026-03-04" if codec == "json" else DAY
    assert repr([*map(dynamo_ray.codec(codec).decode, table.stored().values())]) == repr(
        [
            {"id": 1, "spend": 2.0, "day": day, "zip": "007", "tags": [2]},
            {"id": 2, "spend": None, "day": None, "zip": "", "tags": None},
        ]
    )


@pytest.mark.parametrize("codec", ["json", "objects"])
@pytest.mark.parametrize(
    ("text", "options", "cause"),
    [
        (HEADER + "1,much,,,\n", (), "'spend'"),
        (HEADER + "1.5,1,,,\n", (), "'id'"),
        ("id,Spend\n1,2\n", (), "'Spend'"),
        ("id,sibling,siblings,wall_ms\n1,0,1,5\n", (), "a dump's columns"),
        (CORRECTED, ("--value", "spend"), "no row"),
    ],
)
def test_row_that_does_not_fit_is_listed(table, codec, text, options, cause):
    before = table.write(ROWS, codec)
    done = table.load(text, *options)
    assert done.code == 1 and cause in done.err and table.stored() == before


def test_table_is_found_by_the_whole_key(table, tmp_path):
    before = table.write(pa.table({"id": ["a"]}), "objects")
    (folder := tmp_path / "files").mkdir()
    (folder / "t:a").write_text("text")
    assert table.dr("load", str(folder)).code == 1 and table.stored() == before
    assert table.load("id\nt:a\nother\n", prefix="").code == 0
    assert [value[:1] for value in table.stored().values()] == [b"{", b"\xc1"]


def test_table_without_a_prefix_takes_only_its_own_rows(table):
    table.write(ROWS, "objects", prefix="")
    assert table.load(CORRECTED, prefix="").code == table.load(CORRECTED).code == 0
    assert table.load("id,name\nx,y\n", prefix="").code == 0
    assert [value[:1] for value in table.stored().values()] == [b"\xc1", b"{", b"{"]


def test_table_of_a_class_is_refused(table):
    before = table.write(ROWS.select(["id", "spend"]), Spend)
    done = table.load("id,spend\n1,2\n")
    assert done.code == 1 and "write_dataset" in done.err and table.stored() == before


@pytest.mark.parametrize(("codec", "code"), [("json", 0), ("objects", 1)])
def test_table_of_an_earlier_release_takes_rows_only_if_it_is_json(table, codec, code):
    before = table.write(ROWS, codec)
    table.forget_codec()
    assert table.load(CORRECTED).code == code and (table.stored() == before) == bool(code)


@pytest.mark.parametrize(("codec", "code"), [("json", 0), ("objects", 4)])
def test_outage_of_the_records_stops_only_a_load_over_objects(table, monkeypatch, codec, code):
    async def unavailable(*_):
        raise UnavailableError(2, 1)

    before = table.write(ROWS, codec)
    monkeypatch.setattr("dynamo_ray.add_ons.rows.catalog.formats", unavailable)
    monkeypatch.setattr("dynamo_ray.client.bulk_write.RETRY_FOR_S", 0.2)
    assert table.load(CORRECTED).code == code and (table.stored() == before) == bool(code)


def test_records_that_are_out_of_reach_do_not_pass_for_none(dr):
    with InProcessCluster() as cluster:
        cluster.split(owners=False)
        done = dr("load", "-", "--json", "-c", "shop", stdin=b'{"key": "a"}')
    assert done.json["degraded"] == 1 and "records of tables cannot be read" in done.err


def test_dump_of_a_table_with_another_codec_is_refused(table):
    table.write(ROWS, "json")
    dump = table.dr("dump", "-").out
    table.client.delete_prefix("t:")
    before, done = table.write(ROWS, "objects"), table.dr("load", "-", stdin=dump)
    assert done.code == 8 and table.stored() == before and "leave that row" not in done.err


@pytest.mark.parametrize(
    ("old", "new", "prefix"),
    [
        ("json", "objects", "t:"),
        ("json", "objects", ""),
        ("json", Spend, "t:"),
        ("objects", "json", "t:"),
        ("cloudpickle", "json", "t:"),
        ("msgpack", "objects", "t:"),
    ],
)
def test_dumped_rows_of_another_codec_are_listed(table, old, new, prefix):
    table.write(pa.table({"id": [1, 2], "spend": [0.5, 1]}), old, prefix)
    dump = table.dr("dump", "-", "--no-exact").out
    table.client.delete_many(table.stored())
    before = table.write(pa.table({"id": [1], "spend": [0.5]}), new, prefix)
    done = table.dr("load", "-", stdin=dump)
    assert done.code == 1 and "not loaded: 2" in done.err and table.stored() == before


@pytest.mark.parametrize("prefix", ["t:", ""])
def test_dump_of_a_cluster_loads_whole_whatever_a_table_encloses(table, prefix):
    table.write(ROWS, "json", "t:inner:")
    table.write(ROWS, "objects", prefix)
    others = {b"t:note": b"text", b"t:meta": b'{"by": "me"}', b"t:blob": b"\x81\xff"}
    table.client.put_many(others | {b"t:2": b'{"id": 2, "spend": 1}'})
    before = table.stored()
    whole, rows = table.dr("dump", "-").out, table.dr("dump", "-", "--no-exact").out
    for dump, lost in (rows, others), (whole, before), (whole, [b"t:inner:1"]):
        table.client.delete_many(lost)
        if len(lost) == 1:  # the dump brings the nested table's record, but not the outer one's
            table.client.delete_prefix("t:inner:")
            lines = dump.splitlines(keepends=True)
            dump = b"".join(one for one in lines if f'columns:{prefix}"'.encode() not in one)
        assert table.dr("load", "-", stdin=dump).code == 0 and table.stored() == before


@pytest.mark.parametrize("codec", ["json", "objects"])
def test_bytes_and_text_are_converted_only_if_that_is_certain(table, tmp_path, codec):
    rows = {"id": [1], "name": ["Ada"], "names": [["Ada"]], "h": [b"\xff"], "hs": [[b"a"]]}
    before, file = table.write(pa.table(rows), codec), tmp_path / "rows.parquet"
    for code, cells in [
        (0, {"name": [b"Ada"], "names": [[b"Ada"]]}),
        (1, {"name": [b"\xff"]}),
        (1, {"h": ["deadbeef"]}),
        (1, {"hs": [["deadbeef"]]}),
    ]:
        pq.write_table(pa.table(rows | cells), file)
        assert table.dr("load", str(file), "--key", "id", "--prefix", "t:").code == code
        assert table.stored() == before
    assert "h_base64" in table.load("id,h\n1,deadbeef\n").err and table.stored() == before
    text = 'id,name,names,h_base64,hs\n1,Ada,["Ada"],/w==,[{"base64": "YQ=="}]\n'
    assert table.load(text).code == 0 and table.stored() == before
    row = b'{"id": 1, "name": "Ada", "names": ["Ada"], "h": "/w==", "hs": ["YQ=="]}'
    done = table.dr("load", "-", "--key", "id", "--prefix", "t:", stdin=row)
    assert done.code == (codec != "json") and table.stored() == before


def test_bytes_in_a_new_column_stay_bytes():
    value = RowConverter(Format({}, "objects")).value({"x": [b"a"]}, False)
    assert dynamo_ray.codec("objects").decode(value) == {"x": [b"a"]}


def test_numbers_and_flags_may_be_spelled_as_arrow_reads_them():
    kinds = {"x": ["double"], "y": ["double"], "n": ["int64"], "ok": ["bool"]}
    converter = RowConverter(Format(kinds, "json"))
    value = converter.value({"x": "-.5", "y": "5.", "n": "+1", "ok": "1"}, False)
    assert value == b'{"x": -0.5, "y": 5.0, "n": 1, "ok": true}'
    for row in {"ok": "2"}, {"x": "."}, {"n": ".5"}:
        with pytest.raises(ValueError, match="does not fit"):
            converter.value(row, False)


@pytest.mark.parametrize("codec", ["json", "objects"])
def test_shortcuts_give_the_same_bytes_as_arrow(monkeypatch, codec):
    def values():
        for kind, cell in product(kinds, cells):
            try:
                yield RowConverter(Format({"x": kind}, codec)).value({"x": cell}, False)
            except ValueError:
                yield None

    kinds = [["float"], ["date32"], ["list", ["float"]], ["large_list", ["int8"]]]
    zones = None, "UTC", "Europe/Berlin", "+05:30"
    kinds += [described(pa.timestamp(*one)) for one in product(["s", "us", "ns"], zones)]
    cells = [0.1, -0.0, 0.10000000149011612, 0.123456789, 7.038531e-26, 1e-45, 1e60, 2**24 + 1]
    cells += [[0.1, None], [1, 2], [300], [], "0001-01-01", "2026-03-04", "9999-12-31T23:00:00Z"]
    cells += ["2026-10-25 01:30:00" + end for end in ("", "Z", ".5", ".5+02:00", ".000000001")]
    quick = [*values()]
    monkeypatch.setattr("dynamo_ray.add_ons.rows.loading._quickly", lambda *_: NotImplemented)
    assert quick == [*values()]


@pytest.mark.parametrize("keeps_record", [True, False])
@pytest.mark.parametrize(
    ("dumped", "live"), [("json", "objects"), (Spend, "json"), (OwnJson(), "objects")]
)
def test_dump_is_compared_with_rows_whose_codec_is_not_recorded(table, keeps_record, dumped, live):
    rows = ROWS.select(["id", "spend"])
    table.write(rows, dumped)
    dump = table.dr("dump", "-").out
    table.forget_codec(keeps_record)
    assert table.dr("load", "-", stdin=dump).code == 0
    table.client.delete_prefix("t:")
    before = table.write(rows, live)
    table.forget_codec(keeps_record)
    done = table.dr("load", "-", stdin=dump)
    assert done.code == 8 and "delete_prefix" in done.err and table.stored() == before


def test_record_of_a_dump_exempts_no_rows_if_the_table_has_no_codec_recorded(table):
    before = table.write(pa.table({"id": [1]}), "json")
    table.client.put("t:2", dynamo_ray.codec("objects").encode({"id": 2}))
    dump = table.dr("dump", "-").out
    table.client.delete("t:2")
    table.forget_codec()
    assert table.dr("load", "-", stdin=dump).code == 1 and table.stored() == before


@pytest.mark.parametrize("keeps_record", [True, False])
@pytest.mark.parametrize(("old", "new"), [("json", "objects"), ("json", Spend), ("objects", None)])
def test_write_dataset_keeps_a_codec_that_is_not_recorded(table, keeps_record, old, new):
    rows = ROWS.select(["id", "spend"])
    table.write(pa.table({"id": range(25), "spend": [0.5] * 25}), new, "t:0:")
    table.client.put("t:!", b"text")
    before = table.write(rows, old)
    table.forget_codec(keeps_record)
    with pytest.raises(BadRequestError, match=f'codec="{old}"'):
        table.write(rows, new)
    assert table.stored() == before == table.write(rows, old)


def test_write_dataset_is_not_refused_for_keys_that_are_no_rows(table):
    table.client.put_many({"t:meta": b'{"by": "me"}', "t:note": b"{", "a": b'{"id": 1}'})
    table.client.shared_set("t:set").add("id")
    for prefix in "t:", "":
        rows = SimpleNamespace(tasks=[[ROWS]], write_datasink=None, schema=lambda **_: None)
        dynamo_ray.write_dataset(rows, "carts", key="id", prefix=prefix, codec="objects")
    table.client.shared_set("t:set").delete_key()


@pytest.mark.parametrize("codec", [Spend, OwnJson()])
def test_own_codec_may_write_to_its_table_of_an_earlier_release(table, codec):
    before = table.write(rows := ROWS.select(["id", "spend"]), codec)
    table.forget_codec()
    assert table.write(rows, codec) == before


@pytest.mark.parametrize("codec", ["json", "objects"])
def test_base64_column_may_be_named_as_the_key(table, codec):
    before = table.write(pa.table({"id": [b"\xff\x01", b"abcd"]}), codec)
    words = "-", "--format", "csv", "--key", "id_base64", "--prefix", "t:"
    done = table.dr("load", *words, stdin=b"id_base64\n/wE=\nYWJjZA==\n")
    assert done.code == 0 and table.stored() == before
