"""A dump has ordinary and exact keys in a private file, and `load` gives each its kind back."""

import os
from pathlib import Path

import pytest

from dynamo_ray.errors import UnavailableError

pytestmark = pytest.mark.extended
FORMS = pytest.mark.parametrize("form", ["ndjson", "csv", "parquet"])
STORED = Path(__file__).parents[2] / "stored" / "both_kinds"
IN_DATABASE = "dynamo-ray:first-seen:db:3:k"


def fill(dr, start, cluster):
    for words in (
        ("same", "ordinary"),
        ("same", "sibling", "--concurrent"),
        ("same", "=exact", "--exact"),
        ("brief", "007", "--exact", "--ttl", "1000000000"),
    ):
        assert dr("put", start + words[0], *words[1:], "-c", cluster).code == 0


def assert_filled(dr, start):
    siblings = dr("get", start + "same", "--all", "-c", "fragile").lines
    assert sorted(one["utf8"] for one in siblings) == ["ordinary", "sibling"]
    assert dr("get", start + "same", "--exact", "-c", "fragile").out == b"=exact"
    assert dr("get", start + "brief", "-c", "fragile").code == 3
    [_, row] = dr("dump", "-", "--exact", "--prefix", start + "brief", "-c", "fragile").lines
    assert row["value"] == "007" and row["expiry_ms"]


@FORMS
@pytest.mark.parametrize("has_prefix", [False, True])
def test_both_kinds_return_from_a_private_file(dr, carts, fragile, tmp_path, form, has_prefix):
    start, file = f"both-{form}-{has_prefix}:", tmp_path / f"dump.{form}"
    fill(dr, start, "carts")
    dr("put", IN_DATABASE, "v", "--exact", "-c", "carts")
    before = os.umask(0)
    try:
        assert dr("dump", str(file), "-c", "carts", *["--prefix", start] * has_prefix).code == 0
    finally:
        os.umask(before)
    assert file.stat().st_mode & 0o777 == 0o600
    done = dr("load", str(file), "-c", "fragile", "--json")
    assert (done.code, done.json["replaced"]) == (0, 0)
    assert_filled(dr, start)
    assert dr("get", IN_DATABASE, "--exact", "-c", "fragile").code == 3 * has_prefix
    assert dr("load", str(file), "-c", "fragile", "--exact").code == 2


@FORMS
def test_stored_dump_of_both_kinds_loads(dr, fragile, form):
    assert dr("load", str(STORED / f"dump.{form}"), "-c", "fragile", "--value", "value").code == 0
    assert_filled(dr, "")


@pytest.mark.parametrize("form", ["ndjson", "csv"])
def test_rows_keep_their_kind_without_the_header(dr, fragile, form):
    rows = (STORED / f"dump.{form}").read_bytes().splitlines(keepends=True)[1:]
    assert dr("load", "-", "-c", "fragile", stdin=b"".join(reversed(rows))).code == 0
    assert_filled(dr, "")


def test_dump_fails_without_the_exact_keys_unless_they_are_left_out(
    dr, fragile, tmp_path, monkeypatch
):
    async def unavailable(*_):
        raise UnavailableError(2, 1)

    fill(dr, "", "fragile")
    monkeypatch.setattr("dynamo_ray.admin.backup_exact.ExactScan.list_partition", unavailable)
    done = dr("dump", str(file := tmp_path / "dump.csv"), "-c", "fragile")
    assert done.code == 4 and "--no-exact" in done.err and not file.exists()
    rows = dr("dump", "-", "--no-exact", "-c", "fragile").lines[1:]
    assert sorted(row["value"] for row in rows) == ["ordinary", "sibling"]
    assert dr("dump", "-", "--no-exact", "--exact", "-c", "fragile").code == 2
