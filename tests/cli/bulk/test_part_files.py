"""Tests of loading folders of part files, and compressed files."""

import bz2
import gzip
import io
import json
import lzma
import zipfile
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cli.exits import CommandError
from tests.cli.bulk.loading import loaded, written
from tests.cli.conftest import Command
from tests.support.loopback import Threaded


def hadoop(codec: str, data: bytes) -> bytes:
    """Compress as Hadoop does, in blocks of which each has several pieces."""
    packed = b""
    for at in range(0, len(data), 5000):
        block = data[at : at + 5000]
        packed += len(block).to_bytes(4)
        for part in filter(None, (block[:3000], block[3000:])):
            piece = pa.compress(part, codec, asbytes=True)
            packed += len(piece).to_bytes(4) + piece
    return packed


def zipped(*members: bytes) -> bytes:
    with zipfile.ZipFile(packed := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for number, data in enumerate(members):
            archive.writestr(str(number), data)
    return packed.getvalue()


def arrow(codec: str, data: bytes) -> bytes:
    return pa.compress(data, codec, asbytes=True)


def parquet(**columns: list[object]) -> bytes:
    pq.write_table(pa.table(columns), file := io.BytesIO())
    return file.getvalue()


COMPRESSIONS = [
    ("gz", gzip.compress),
    ("bz2", bz2.compress),
    ("xz", lzma.compress),
    ("deflate", zlib.compress),
    ("zip", zipped),
    ("zst", partial(arrow, "zstd")),
    ("br", partial(arrow, "brotli")),
    ("lz4", partial(arrow, "lz4")),
    ("lz4", partial(hadoop, "lz4_raw")),
    ("snappy", partial(hadoop, "snappy")),
]


@pytest.mark.parametrize(("extension", "compress"), COMPRESSIONS)
def test_compressed_csv_in_a_folder_is_loaded_unless_it_is_truncated(
    tmp_path: Path, extension: str, compress: Callable[[bytes], bytes]
) -> None:
    rows = {f"k{i}": "x" * (i % 400) for i in range(600)}
    text = "key,v\n" + "".join(f"{key},{value}\n" for key, value in rows.items())
    whole, name = compress(text.encode()), f"part-0.csv.{extension}"
    found = loaded(written(tmp_path, {name: whole}), value="v")
    assert found == ({key: value.encode() for key, value in rows.items()}, {}, "")
    assert "pass --key" in loaded(tmp_path, None).notes
    (why,) = loaded(written(tmp_path, {name: whole[:-9]})).refused.values()
    assert "cannot be read" in why


@pytest.mark.parametrize(("extension", "compress"), [("bz2", bz2.compress), ("xz", lzma.compress)])
def test_no_concatenated_stream_is_silently_left_out(
    tmp_path: Path, extension: str, compress: Callable[[bytes], bytes]
) -> None:
    name, first = f"0.csv.{extension}", compress(b"key,v\na,%b\n" % (b"x" * 200_000))
    second = compress(b"b,y\n")
    padded = first + bytes(100_000) + second + bytes(4)
    assert loaded(written(tmp_path, {name: padded})).rows.keys() == {"a", "b"}
    (why,) = loaded(written(tmp_path, {name: first + b"?" + second[1:]})).refused.values()
    assert "cannot be read" in why


def test_hadoop_file_truncated_inside_a_block_header_is_refused(tmp_path: Path) -> None:
    cut = hadoop("snappy", b"key\na\n") + hadoop("snappy", b"b\n")[:2]
    (why,) = loaded(written(tmp_path, {"0.csv.snappy": cut})).refused.values()
    assert "ends too early" in why


def test_archive_of_several_files_is_refused(tmp_path: Path) -> None:
    written(tmp_path, {"rows.csv.zip": zipped(b"key\na\n", b"key\nb\n")})
    with pytest.raises(CommandError, match="holds 2 files"):
        loaded(tmp_path / "rows.csv.zip")


@pytest.mark.parametrize(
    ("name", "part", "number"),
    [
        ("part-0.json", lambda key: b'{"key":"%b"}\n' % key.encode(), int),
        ("part-0.csv", lambda key: b"key\n%b\n" % key.encode(), str),
        ("part-0.snappy.parquet", lambda key: parquet(key=[key]), int),
        ("000000_0", lambda key: parquet(key=[key]), int),
    ],
)
def test_rows_get_columns_from_hive_partition_folder_names(
    tmp_path: Path, name: str, part: Callable[[str], bytes], number: type
) -> None:
    files = {
        f"c=x%2Fy%3D+%C3%A4/_n=-1/zip=007/{name}": part("a"),
        f"c=__HIVE_DEFAULT_PARTITION__/_n=2/zip=12/{name}": part("b"),
        f"c=z/_n=3/zip=1/.{name}.crc": b"crc",
        "c=z/_n=3/zip=1/part-1.json": b"",
        "_SUCCESS": b"",
        "_common_metadata": parquet(key=["no"]),
    }
    found = loaded(written(tmp_path, files))
    assert not found.notes and found.rows == {
        "a": {"key": "a", "c": "x/y=+ä", "_n": number(-1), "zip": "007"},
        "b": {"key": "b", "c": None, "_n": number(2), "zip": "12"},
    }
    assert loaded(tmp_path, "zip,key", "_n").values == {"007:a": b"-1", "12:b": b"2"}
    assert "not added (c, _n, zip)" in loaded(tmp_path / next(iter(files))).notes
    assert "pass --key" in loaded(tmp_path, None).notes


def test_column_in_a_file_overrides_the_value_in_its_partition_folder_name(tmp_path: Path) -> None:
    written(tmp_path, {"c=true/0.json": b'{"key": "a", "c": true}'})
    assert loaded(tmp_path).values == {"a": b'{"key": "a", "c": true}'}


def test_partition_columns_get_the_types_that_pandas_recorded(tmp_path: Path) -> None:
    types = {"s": "str", "b": "bool", "f": "float64"}
    recorded = {"columns": [{"name": name, "numpy_type": kind} for name, kind in types.items()]}
    (folder := tmp_path / "s=1/b=false/f=2").mkdir(parents=True)
    pq.write_table(
        pa.table({"key": ["a"]}, metadata={"pandas": json.dumps(recorded)}), folder / "0"
    )
    assert loaded(tmp_path).values == {"a": b'{"key": "a", "s": "1", "b": false, "f": 2.0}'}


def test_load_of_a_folder_reports_unreadable_files_and_reads_the_others(tmp_path: Path) -> None:
    files = {
        "0.parquet": parquet(key=["a"])[:-1],
        "1.parquet": b"",
        "2.orc": b"ORC",
        "3.json": b'{"key": "b"}\n{\n',
        "part-4.csv": b"c,1\nd,2\n",
        "_temporary/0/5.json": b'{"key": "uncommitted"}',
        "manifest": b'{"entries": []}',
    }
    found = loaded(written(tmp_path, files))
    assert list(found.values) == ["b"] and "files left out" in found.notes
    assert list(found.refused) == [
        "0.parquet",
        "1.parquet",
        "2.orc",
        "3.json, line 2",
        "part-4.csv",
    ]
    assert "option('header', True)" in found.refused["part-4.csv"]


@pytest.mark.parametrize(
    ("files", "note"),
    [
        ({"key=a/0.csv": b"1,2\n", "key=b/0.csv": b"3,4\n"}, "taken for the header"),
        ({"part-0.csv": b'key,v\na,"C:\\\\x,y"\n'}, "doubled backslashes"),
        ({"c=NULL/0.csv": b"key\na\n"}, "older DuckDB"),
        ({"_spark_metadata/0": b"v1", "0.csv": b"key\na\n"}, "batches that failed"),
    ],
)
def test_load_warns_if_it_may_misread_a_table_that_is_split_into_several_files(
    tmp_path: Path, files: dict[str, bytes], note: str
) -> None:
    assert note in loaded(written(tmp_path, files)).notes


@pytest.mark.parametrize(
    "log",
    ["_delta_log/0.json", ".hoodie/x", "metadata/v1.metadata.json", "delta_0000001_0000001/b"],
)
def test_table_with_a_transaction_log_such_as_delta_lake_is_refused(
    tmp_path: Path, log: str
) -> None:
    with pytest.raises(CommandError, match="export its current rows"):
        loaded(written(tmp_path, {log: b"{}", "0.parquet": parquet(key=["deleted"])}))


@pytest.mark.parametrize(
    ("log", "folder"),
    [
        ("_delta_log/0.json", "country=de"),
        ("_delta_log/0.json", "Xy"),  # with column mapping
        (".hoodie/x", "year=2026/country=de"),
        ("2026/de/.hoodie_partition_metadata", "2026/de"),
        ("metadata/00001-ab.metadata.json", "data/0101/0110"),  # in the layout for object stores
        ("metadata/v1.metadata.json", "data"),
        ("metadata/v1.metadata.json", "data/country=de"),
    ],
)
def test_load_refuses_a_subfolder_of_a_delta_lake_hudi_or_iceberg_table(
    tmp_path: Path, log: str, folder: str
) -> None:
    rows = {"metadata/a.metadata.json": b"", f"{folder}/0.parquet": parquet(key=["deleted"])}
    assert "deleted" in loaded(written(tmp_path, rows) / folder).values
    with pytest.raises(CommandError, match="export its current rows"):
        loaded(written(tmp_path, {log: b"{}"}) / folder)


@pytest.mark.parametrize("part", [b"", gzip.compress(b"")], ids=["plain", "gzip"])
def test_loading_a_folder_whose_data_files_are_all_empty_fails(tmp_path: Path, part: bytes) -> None:
    with pytest.raises(CommandError, match="is empty"):
        loaded(written(tmp_path, {"_SUCCESS": b"{}", "0.json": part}))


@pytest.mark.extended
def test_load_of_part_files_with_a_composite_key_can_be_resumed(
    dr: Command, carts: Threaded, tmp_path: Path
) -> None:
    files = {f"c={c}/0.csv": b"id,v\n1,x\n2,y\n" for c in ("de", "fr")}
    folder = str(written(tmp_path / "table", files))
    done = dr("load", folder, "--key", "c", "--key", "id", "--value", "v", "--skip", "1")
    assert done.code == 0 and dr("keys").out == b"de:2\nfr:1\nfr:2\n"
    assert "the key joins 'c' and 'id'" in done.err
    dr("load", folder, "--key", "id", "--key", "id", "--prefix", "once/")
    assert dr("keys").out.endswith(b"once/1\nonce/2\n")


def test_load_warns_about_subfolders_not_named_like_hive_partitions(tmp_path: Path) -> None:
    files = {"bare/de/0.csv": b"key\na\n", "named/c=de/0.csv": b"key\na\n"}
    assert "not named COLUMN=VALUE" in loaded(written(tmp_path, files) / "bare").notes
    assert not loaded(tmp_path / "named").notes
