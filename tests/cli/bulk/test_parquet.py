"""Tests of loading the types and metadata that Spark, Hive, pandas, Polars and DuckDB write."""

import base64
import json
import zlib
from datetime import date, datetime
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cli.exits import CommandError
from dynamo_ray.add_ons.rows.times import period_text
from tests.cli.bulk.loading import Loaded, loaded

SPARK = "org.apache.spark."
# Polars 2.2 wrote this row: an Int128 `key`, a list of UInt128 `u`, and a duration `d`.
POLARS = """
eNqNU81u2kAQHq8R5VBFSM1atuSDL7ESFaVgMHEQOSwEkbSEGKRSReLCjyGoBKcYktJTD1HVJ+mp5z5ET3mEHHvsG9DZtZ0m
lSJ1be/87DfffGPLLmvnKNAMzWQoQSdJkwAE8JHgwfq9Xq/phrYFSU2V33srCgpRmkrTTAEWlWjpn2oZL9xleMQC8DkicaRl
YjoJFs+8qXfhzRaCr6t0zRsJaIKmabrBCQG+vggLkRyTvEv6kUaZJjQbkmlNlYb3JLfE/EZA05UUbSqIQ+9Got3IvSXU4i4l
2vQoMff9BfLRDWpQImYDm6jSEjslG2WE2QlVSKUkBsWiUekWQofYVtO1stnRn3hFyg+ZboJ5J+n/Mb7yU6YKmN9l/enRlDuO
Ub4QhZgpNJt8MPU5a7dP35WCwbl30VN/kVd8XbcqjLEaPsy5wvhji4WxSL1hLGBVYVvspcvx1zx/zNg4wp2gqYqiBt8Ydys+
p67zsMIiPK52aBA/5ucCWudb9YTHHcE4foB/G0sT2wfef9WKm3Bd/KgakbJ9rr8QR2f8vBbpuRzWOwuRdj8hyAnz/OiI9zgM
eP/Tv6Rn4SjHQj9KqgnbCnUdxv3c+36VqPQ1J61GkJ7VsRk7OAC16frT3jwwti9Xi3N/tmNcefNg4s8Ma9fazRrb/eVkOjSy
Tt9ycoWBV8w7xUHWG3nZkdezc9Z+zsrb+VHB6jn9vX5xRyvrAOEN+LXBxZ/0Dy0Rvd8=
"""
# pyarrow 17 wrote these INT96 times, which its test lists.
OLD_INT96 = """
eNoLcAwyFGUQ9RH10RHlADLYRNlkGBgYmICYg5EBCmAMJijNDKXVqmREWSRV2RgkJZizUytFGcQ4xIrEitQ4PGWARjGIgtQD
qRzRHGyGP7jFYLf7/39WRVUGGDvYRQrI1px0iZOBQedfIFz83zwlBrUrTDKibBDbGMvAdk1iBCK1Q4zI1rFI2pgySLAVJ2ek
5iaKsgAFVJnArgNaD2QxlgE1SspI6hDjduKsFGthEuNQ4wBSIgwMGgoFiUWFpakluskFBbqJRUX55QplqUXFmfl5CobmegZ6
BpI6wDAABcNqIA4ABj8AUbVCpQ==
"""
# fastparquet 2026.11 wrote this row without nulls: a dict, two NaT and a categorical duration.
FASTPARQUET = """
eNqVlcFu0zAYx92sjAITVAhHydRDZK3TmLqqGWhCoxemHTj0MCFuY6rcxNuyJXFwHLSqqsQDcNiBA0/BIyCeYc/Dgc9OOtIu
VOBD5Xz+2b//17jb0Zt3LkZ4Ha93sAGTVdxAqIYQoqgYUNzG26XVB1CckJjsH7sn0xLlYKdEFePzvwN13MTNgQJg/Pz+eivf
tYE31K5mvquxghYGNuzw7WrqnbOI4ocIr7WRtXLJxm2Uz2u8vQmHw6yeJjRuN/MHg8r2s8GXp61OYVeoB6umYbfsD5uNFl6z
MbL1WRiqZt/s28hs9PcQsltYRTNg4+bhDKxxjQ3MAWCHi9h1rYXrmtMxNHpgHgB6XVtkb25ZSFkib+6QXw1FtlET9J4mEzOx
+9bjOIuGHpXsjIuApVbNRdYjqCXjoS/HCbPqQSxfQS2kIxYWtScyiJjPQkn3Xh5n6QkyfxjKoJwdeD3KCR9NrTZ/GaYBWaxV
6ManqfXt/oR4PMyieBjEPrtiKdl3jifkNGChP4xpxOA5zsKw45CISepTSf9U5tfzpCoU1EgqBYFi7rmtRsEV83egDXbGBJme
AJHrq7wEXiJZJp4B82Y+umCerJBnceBxn5Fpx1k08eUe/h8W3WKVQ92g5ZoZMW9aeMEVyhJRJaZyuTZfn5cCydSxf3XOgCqh
t+CbkPmbDSUXCC58JuC72ndOaZiyaSmSdzeRuvsVOWanejQs7pNgVHKhtWEwElSMFXdKU5lQ8TFjuttPTKQBj9XKbm93r+u6
3Z5qheifwXDuUl5CTYGCxmeM3Ln3qaRCwmNPz1lSdJdKrqc6VBG6ZH3Rdbu7eT9CBhKqZSn8jba6pcg7yVie89gpDnBuMztb
oywIfaf3HL2/h9AR/Gf4DdEriEY=
"""
# DuckDB 2.0 wrote this row, with the types that its test lists.
DUCKDB = """
eNqNVDFv01AQPr84IWrTKgl51rNkKqtSrIBKlERNKMhDqToA6lB1Rgpu7apu7QQ1rqUWEAtiQIgFRsb+AASMHfgBzMDAxIiY
mJHg3nOT2nGKasX2u+++++7e5Z7Xb280KVCd6guU4CJHczB+SYg3aCNGIMBv8SSz+Mzg/aYEgP45OhcjTqPj0bw1f0tv1tuN
JwgXaTHm/xtdT1MOePD1SgWE4pjj+PUXmOR48WHwnv58top2mZZjjizfggSShUCBFlLbmAzzTVdoZRwmEs9N1D+lNrAZ+2Br
z97sDrZ2HN+iRaCz2ElgmT3n0PuFRORILirkoC0z2XMHASWcxChhlxzP8Z1eUL2G+atI3K0aa5+5usytwHtZ1kzR/wjwq8W1
x2VtIQYdcag0hKY4tCNyhjR3v6BfFrVy7bzvBJZtBRY3CcuGlnfgQJuw6eDwoWN3hY2l8ViLygkWJdUkrzoPClE19cQAjc6q
FFSxYYqosqKsGHmTFccnKI0oULsAq1QCVaP8L+LdHyVcklzRzWEPRe4NZcO4dzfJLojypF1BWFaWjbeSyaZjE5kwsKZzfelK
5Eg7St5SWsZ31M4PJ/pshaoT0HP1/JHeK4J6w4NwtuJ6afRcvaOR3iehd3p+zlZCL4Wm9aYivZ2R3m9idmAbxnmi5zUpHA2d
CFhUFo3jjMmy4iievjB1wk4nHYpFwyiU6krd+JYxO2Qi944UxodVssYin8sTIsnEyMTh4PEdpWN8lE0m84MVPXEHMStZv/JD
VoiRxxeiTIs+FnW3Fzj7qNnd9Pp9v7vtemizmV5/37c898ixr4dNYLVVZK+u6KGzP3D7PT1s1Rv1pl7bPHA9W1+ybyw1m4vO
zcZV9UQD+P8P3skA6/ih/wcCOvO0
"""


def write(folder: Path, cells: Any, metadata: dict[str, str] | None = None, **how: Any) -> Path:
    """Write a file whose column `v` has `cells`, and whose keys count from 0."""
    table = pa.table({"key": list(range(len(cells))), "v": cells})
    with pq.ParquetWriter(folder / "rows.parquet", table.schema, **how) as writer:
        writer.write_table(table, row_group_size=300)
        writer.add_key_value_metadata(metadata or {})
    return folder / "rows.parquet"


def cells_of(file: Path) -> list[Any]:
    return [row["v"] for row in loaded(file).rows.values()]


def sample(folder: Path, text: str) -> Loaded:
    (folder / "rows.parquet").write_bytes(zlib.decompress(base64.b64decode(text)))
    return loaded(folder / "rows.parquet")


INT96 = {"use_deprecated_int96_timestamps": True, "store_schema": False}


def test_int96_timestamps_keep_range_and_precision_also_in_nested_columns(tmp_path: Path) -> None:
    times = [datetime(9999, 12, 31, 23, 59, 59, 999_999), datetime(1, 1, 1), None] * 250
    texts = [one and one.isoformat() for one in times]
    assert cells_of(write(tmp_path, times, **INT96)) == texts
    kind = pa.map_(pa.string(), pa.struct([("at", pa.list_(pa.timestamp("us")))]))
    nested = pa.array([one and [("k", {"at": [None, one]})] for one in times], kind)
    expected = [one and [["k", {"at": [None, one]}]] for one in texts]
    assert cells_of(write(tmp_path, nested, **INT96)) == expected
    nanos = pa.array([-1], pa.timestamp("ns"))
    assert cells_of(write(tmp_path, nanos, **INT96)) == ["1969-12-31T23:59:59.999999999"]
    late = pa.array([10**12], pa.timestamp("s"))
    assert list(loaded(write(tmp_path, late, **INT96)).refused) == ["row 1"]


def test_int96_timestamps_before_1970_from_older_pyarrow_are_corrected(tmp_path: Path) -> None:
    """The sample has four times, each at 03:00: 1950-01-02, 0001-01-01, 9999-12-31 and 1500-01-02.

    The last one cannot be told from a time 584 years later, so `load` adds a note.
    """
    found = sample(tmp_path, OLD_INT96)
    days = ["1950-01-02", "0001-01-01", "9999-12-31"]
    assert [row["v"] for row in found.rows.values()][:3] == [f"{day}T03:00:00" for day in days]
    assert "584 years" in found.notes


def test_dates_in_the_legacy_julian_calendar_of_spark_are_converted(tmp_path: Path) -> None:
    """Spark 4.3 wrote these numbers for midnight in Los Angeles, which was 07:52:58 in UTC."""
    names = ["0001-01-01", "1582-10-04", "1850-01-01"]
    days = pa.array([-719_164, -141_428, -43_829], pa.date32())
    seconds = [-62_135_740_800, -12_219_350_400, -3_786_796_800]
    times = pa.array(seconds, pa.timestamp("s", "UTC"))
    zone = {f"{SPARK}version": "4.3.0", f"{SPARK}timeZone": "America/Los_Angeles"}
    legacy = {**zone, f"{SPARK}legacyDateTime": ""}
    for metadata in (legacy, {f"{SPARK}version": "2.4.8"}, {"writer.date.proleptic": "false"}):
        assert cells_of(write(tmp_path, days, metadata)) == names
    assert cells_of(write(tmp_path, times, legacy)) == [f"{n}T07:52:58+00:00" for n in names]
    file = write(tmp_path, times, {**zone, f"{SPARK}legacyINT96": ""}, **INT96)
    assert cells_of(file) == [f"{n}T07:52:58" for n in names] and "in UTC" in loaded(file).notes
    assert cells_of(write(tmp_path, days[1:2], zone)) == ["1582-10-14"]
    assert "may be off" in loaded(write(tmp_path, times, {f"{SPARK}version": "2.4.8"})).notes
    unknown = write(tmp_path, [date(1500, 1, 1)], {"writer.model.name": "2.3.9"})
    assert "does not name its calendar" in loaded(unknown).notes


def test_hive_timestamps_are_loaded_in_the_time_zone_that_the_file_records(tmp_path: Path) -> None:
    file = write(tmp_path, [datetime(2026, 1, 2)], {"writer.time.zone": "Asia/Tokyo"}, **INT96)
    assert cells_of(file) == ["2026-01-02T09:00:00+09:00"]


@pytest.mark.parametrize(
    ("kind", "cells", "expected"),
    [
        ("interval year to month", pa.array([14, -3, 0], pa.int32()), ["P1Y2M", "-P3M", "P0D"]),
        (
            {"type": "array", "elementType": "interval day"},
            [[86_400 * 10**6]],
            [["1 day, 0:00:00"]],
        ),
        ("string", [b"text"], ["text"]),
        ("binary", [b"text"], ["dGV4dA=="]),
    ],
)
def test_types_that_only_spark_metadata_declares_are_loaded(
    tmp_path: Path, kind: Any, cells: Any, expected: Any
) -> None:
    schema = json.dumps({"fields": [{"name": "v", "type": kind}]})
    file = write(tmp_path, cells, {f"{SPARK}sql.parquet.row.metadata": schema})
    assert cells_of(file) == expected and ("base64" in loaded(file).notes) == (kind == "binary")


def test_pandas_range_index_is_loaded_as_a_column(tmp_path: Path) -> None:
    def with_index(name: str | None, rows: int) -> Path:
        index = {"kind": "range", "name": name, "start": 10, "stop": 1210, "step": 2}
        return write(tmp_path, [0] * rows, {"pandas": json.dumps({"index_columns": [index]})})

    rows = loaded(with_index("id", 600), "id").rows
    assert rows == {str(10 + 2 * i): {"key": i, "v": 0, "id": 10 + 2 * i} for i in range(600)}
    assert loaded(with_index(None, 600)).rows["1"]["__index_level_0__"] == 12
    assert "the index 'id' is left out" in loaded(with_index("id", 5)).notes
    with pytest.raises(CommandError, match="index=True"):
        loaded(with_index("id", 5), "id")
    assert "cannot be read" in loaded(write(tmp_path, [0], {"pandas": "[1]"})).notes


def test_types_that_only_pandas_metadata_declares_are_loaded(tmp_path: Path) -> None:
    def described(**column: Any) -> dict[str, str]:
        return {"pandas": json.dumps({"columns": [{"name": "v", **column}]})}

    zone = described(metadata={"timezone": "Europe/Berlin"})
    file = write(tmp_path, pa.array([0], pa.timestamp("us", "UTC")), zone)
    assert cells_of(file) == ["1970-01-01T01:00:00+01:00"]
    spans = pa.array([2 * 86_400 * 10**6], pa.time64("us"))
    file = write(tmp_path, spans, described(numpy_type="timedelta64[ns]"))
    assert cells_of(file) == ["2 days, 0:00:00"]


@pytest.mark.parametrize("is_registered", [False, True])
def test_periods_and_intervals_of_pandas_are_loaded(tmp_path: Path, is_registered: bool) -> None:
    """The result is the same whether or not pandas has registered its types with pyarrow."""
    if is_registered:
        pytest.importorskip("pandas.core.arrays.arrow.extension_types")
    table = pa.table({"key": [672], "v": [{"left": 0, "right": 1}]})
    details = [("period", {"freq": "M"}), ("interval", {"subtype": "int64", "closed": "left"})]
    fields = [
        field.with_metadata(
            {"ARROW:extension:name": f"pandas.{name}", "ARROW:extension:metadata": json.dumps(more)}
        )
        for field, (name, more) in zip(table.schema, details, strict=True)
    ]
    pq.write_table(table.cast(pa.schema(fields)), tmp_path / "rows.parquet")
    found = loaded(tmp_path / "rows.parquet", value="v")
    assert found.rows == {"2026-01": {"left": 0, "right": 1, "closed": "left"}}


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize(
    "frequency", "Y Y-JUN Q Q-MAR M 2M W W-MON W-SAT D B h min s ms us ns".split()
)
def test_periods_are_written_as_pandas_prints_them(frequency: str) -> None:
    pandas = pytest.importorskip("pandas")
    for start in ("1969-12-20", "2026-01-02"):
        for period in pandas.period_range(start, periods=15, freq=frequency):
            assert period_text(period.ordinal, frequency) == str(period)


def test_types_that_only_the_stored_arrow_schema_declares_are_loaded(tmp_path: Path) -> None:
    spans = pa.array([61], pa.duration("s")).dictionary_encode()
    assert cells_of(write(tmp_path, spans)) == ["0:01:01"]
    times = pa.array([0], pa.timestamp("us", "+09"))
    file = write(tmp_path, times, use_deprecated_int96_timestamps=True)
    assert cells_of(file) == ["1970-01-01T09:00:00+09:00"]
    tensors = pa.array([[1, 2, 3, 4]], pa.fixed_shape_tensor(pa.int8(), [2, 2]))
    assert "holds tensors" in loaded(write(tmp_path, tensors)).notes


def test_object_columns_and_nat_written_by_fastparquet_are_loaded(tmp_path: Path) -> None:
    row = {"key": "a", "o": {"n": [1]}, "span": None, "at": None, "c": "2 days, 0:00:00"}
    assert sample(tmp_path, FASTPARQUET).rows == {"a": row}


def test_128_bit_integers_of_polars_are_loaded(tmp_path: Path) -> None:
    row = {"key": -(2**100), "u": [2**127 + 1], "d": "0:00:05"}
    assert sample(tmp_path, POLARS).rows == {str(-(2**100)): row}


def test_types_of_duckdb_are_loaded(tmp_path: Path) -> None:
    """UUID, INTERVAL[], JSON, TIMESTAMP_NS, TIME, TIMETZ, HUGEINT and VARIANT."""
    found, key = sample(tmp_path, DUCKDB), "00000000-0000-0000-0000-000000000001"
    assert (
        found.values[key]
        .decode()
        .startswith(
            f'{{"key": "{key}", "i": ["P1Y2M3DT4.5S"], "j": "{{\\"a\\": 1.50}}", '
            '"t": "infinity", "m": "24:00:00", "z": "01:00:00+00:00"'
        )
    )
    assert "HUGEINT" in found.notes and "VARIANT" in found.notes
    assert loaded(tmp_path / "rows.parquet", "j.a", "j").values == {"1.5": b'{"a": 1.50}'}


def test_nested_times_keep_nanoseconds_and_dotted_paths_select_struct_fields(
    tmp_path: Path,
) -> None:
    kind = pa.struct([("id", pa.string()), ("at", pa.list_(pa.time64("ns")))])
    file = write(tmp_path, pa.array([{"id": "a", "at": [1]}, None], kind))
    found = loaded(file, "v.id,key", "v.at.0")
    assert found.values == {"a:0": b"00:00:00.000000001"} and list(found.refused) == ["row 2"]


def test_file_with_corrupt_extension_type_metadata_is_refused(tmp_path: Path) -> None:
    details = {"ARROW:extension:name": "pandas.period", "ARROW:extension:metadata": "{"}
    table = pa.table([[1]], pa.schema([pa.field("key", pa.int64(), metadata=details)]))
    pq.write_table(table, tmp_path / "rows.parquet")
    with pytest.raises(CommandError, match="cannot be read"):
        loaded(tmp_path / "rows.parquet")
