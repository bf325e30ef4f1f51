"""Tests of `keys` and of the --prefix option of `get`, `delete` and `dump`."""

from itertools import product

import pytest

import dynamo_ray
from cli.keys.list_keys import example, printable
from dynamo_ray.admin.scan import Reader
from tests.cli.conftest import Command

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("carts")]


def fill(dr: Command, prefix: str, *options: str) -> None:
    rows = "".join(f'{{"key": "{prefix}:{n}", "value": "v{n}"}}\n' for n in range(12))
    done = dr("load", "-", "--format", "ndjson", *options, stdin=rows.encode())
    assert done.code == 0, done.err


def test_keys_are_listed_in_order_one_per_line(dr: Command) -> None:
    fill(dr, "lines")
    listed = dr("keys", "lines:")
    assert (listed.code, listed.err) == (0, "")
    assert listed.out.splitlines() == sorted(b"lines:%d" % n for n in range(12))
    assert dr("keys", "lines:", "--limit", "2", "--after", "lines:1").out == b"lines:10\nlines:11\n"
    assert set(dr("keys").out.splitlines()) >= set(listed.out.splitlines())
    assert (dr("keys", "nobody:").out, dr("keys", "nobody:").code) == (b"", 0)


def test_key_that_is_not_utf8_is_listed(dr: Command) -> None:
    dr("put", "raw:\udcff", "v")
    assert dr("keys", "raw:").out == b"raw:\xff\n"
    assert dr("keys", "raw:", "--json").lines == [{"key_base64": "cmF3Ov8="}]


def test_get_prefix_prints_keys_with_values(dr: Command) -> None:
    fill(dr, "both")
    found = dr("get", "--prefix", "both:1")
    assert (found.code, found.err) == (0, "")
    rows = [f'both:{n}\t{{"key": "both:{n}", "value": "v{n}"}}' for n in (1, 10, 11)]
    assert found.out.decode().splitlines() == rows
    one, *_ = dr("get", "--prefix", "both:1", "--json").lines
    assert one == dr("get", "both:1", "--json").json
    assert dr("get", "both:1", "--prefix", "").out == dr("get", "both:1").out


def test_get_by_prefix_with_the_exact_option_prints_linearizable_keys_and_values(
    dr: Command,
) -> None:
    fill(dr, "exactly", "--exact")
    assert dr("get", "--prefix", "exactly:").code == 3
    assert len(dr("get", "--prefix", "exactly:", "--exact").out.splitlines()) == 12
    one, *_ = dr("get", "--prefix", "exactly:", "--exact", "--json").lines
    assert one == dr("get", "exactly:0", "--exact", "--json").json


def test_get_prefix_omits_keys_with_concurrent_values(dr: Command) -> None:
    for key, value in ("twice:a", "1"), ("twice:a", "2"), ("twice:b", "3"):
        dr("put", key, value, "--concurrent")
    found = dr("get", "--prefix", "twice:")
    assert (found.code, found.out) == (6, b"twice:b\t3\n")
    assert "1 key(s) have several concurrent values, for example 'twice:a'; use --all" in found.err
    every = dr("get", "--prefix", "twice:", "--all")
    assert (every.code, every.out) == (0, b"twice:a\t1\ntwice:a\t2\ntwice:b\t3\n")


def test_get_prefix_prints_no_line_that_could_pass_for_another_key(dr: Command) -> None:
    dr("put", "unclear:1", "two\nsettings\tforged")
    dr("put", "unclear:2", "a\ttab")
    found = dr("get", "--prefix", "unclear:")
    assert (found.code, found.out) == (9, b"unclear:2\ta\ttab\n") and "--json" in found.err
    for key in "unclear:3\tx", "unclear:3\nx":
        dr("put", key, "v")
    found = dr("get", "--prefix", "unclear:3")
    assert (found.code, found.out) == (9, b"") and "2 key(s)" in found.err


def test_get_prefix_knows_every_line_break_of_a_value(dr: Command) -> None:
    kept = [b"a\n", b"a\r\n", b"\xff\x0b\x1c", b"\0\0\0\x0c"]
    broken = [b"x\rg:2\tforged", b"\xff\rx", b"a\r\r\n", b"a\x0bb", "a\u2028b".encode()]
    with dynamo_ray.connect("carts") as client:
        client.put_many({f"breaks:{at}": one for at, one in enumerate(kept + broken)})
    found = dr("get", "--prefix", "breaks:")
    assert found.out == b"".join(b"breaks:%d\t%b\n" % one for one in enumerate(kept))
    assert found.code == 9 and "5 key(s)" in found.err


def test_get_prefix_in_terminal_prints_one_line_per_value(
    dr: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    dr("put", "wide:\x1b", "so\n" + "x" * 100)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True, raising=False)
    monkeypatch.setenv("COLUMNS", "40")
    [line] = dr("get", "--prefix", "wide:").out.decode().splitlines()
    assert line.startswith("wide:\\x1b  so xxx") and line.endswith("…") and len(line) == 40


@pytest.mark.parametrize(
    "arguments",
    [
        ("keys", "pat*"),
        ("get", "--prefix", "pat*"),
        ("delete", "--prefix", "pat*", "--yes"),
        ("dump", "-", "--prefix", "pat*"),
    ],
)
def test_prefix_with_wildcard_is_explained_as_literal(
    dr: Command, arguments: tuple[str, ...]
) -> None:
    assert "begin with 'pat*'; a prefix is not a pattern: leave out the *" in dr(*arguments).err


def test_delete_prefix_deletes_only_matching_keys(dr: Command) -> None:
    fill(dr, "old")
    dr("put", "older", "v")
    plan = dr("delete", "--prefix", "old:", "--dry-run")
    assert (
        plan.code == 0
        and "delete 12 keys that begin with 'old:': old:0, old:1, … old:9" in plan.err
    )
    refused = dr("delete", "--prefix", "old:")
    assert refused.code == 2 and "--yes" in refused.err
    assert len(dr("keys", "old:").out.splitlines()) == 12
    done = dr("delete", "--prefix", "old:", "--yes", "--json")
    assert (done.code, done.json["deleted"], done.json["failed"]) == (0, 12, 0)
    assert dr("keys", "old").out == b"older\n"
    assert "there are no keys" in dr("delete", "--prefix", "old:", "--yes").err
    assert "deleted 1 key that begins with 'olde'" in dr("delete", "--prefix", "olde", "--yes").err


def test_exact_option_limits_listing_and_deletion_to_linearizable_keys(dr: Command) -> None:
    fill(dr, "space", "--exact")
    dr("put", "space:other", "v")
    assert dr("keys", "space:").out == b"space:other\n"
    assert len(dr("keys", "space:", "--exact").out.splitlines()) == 12
    assert dr("delete", "--prefix", "space:", "--exact", "--yes").code == 0
    assert dr("keys", "space:", "--exact").out == b""
    assert dr("keys", "space:").out == b"space:other\n"


@pytest.mark.parametrize("options", [(), ("--exact",)])
def test_dump_with_prefix_contains_only_matching_keys(
    dr: Command, options: tuple[str, ...]
) -> None:
    fill(dr, "part", *options)
    fill(dr, "parts", *options)
    _, *rows = dr("dump", "-", "--prefix", "part:", *options).lines
    assert sorted(row["key"] for row in rows) == sorted(f"part:{n}" for n in range(12))


def test_dump_of_linearizable_keys_by_prefix_avoids_a_full_scan(
    dr: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(dr, "few", "--exact")
    assert dr("put", "few:lasting", "v", "--exact", "--ttl", "900").code == 0
    monkeypatch.delattr(Reader, "exact")
    head, *rows = dr("dump", "-", "--prefix", "few:", "--exact").lines
    assert head["exact"] and [row["key"] for row in rows] == sorted(row["key"] for row in rows)
    assert len(rows) == 13 and all(row["version"] for row in rows)
    assert [row["key"] for row in rows if row["expiry_ms"]] == ["few:lasting"]
    assert len(dr("dump", "-", "--prefix", "nobody:", "--exact").lines) == 1


@pytest.mark.parametrize(
    "arguments",
    [
        ("delete",),
        ("delete", "--prefix", ""),
        ("delete", "key", "--prefix", "k"),
        ("delete", "--prefix", "k", "--if-version", "1", "--exact"),
        ("delete", "key", "--yes"),
        ("keys", "--limit", "0"),
        ("get",),
        ("get", "key", "--prefix", "k"),
        ("get", "--prefix", "k", "--trace"),
    ],
)
def test_missing_or_conflicting_arguments_exit_2(dr: Command, arguments: tuple[str, ...]) -> None:
    for options in ((), ("--exact",)):
        assert dr("put", "key", "v", *options).code == 0
    refused = dr(*arguments)
    assert refused.code == 2 and refused.err
    for options in ((), ("--exact",)):
        assert dr("get", "key", *options).code == 0


@pytest.mark.parametrize("options", [(), ("--exact",), ("--db", "0")])
def test_no_line_of_keys_passes_for_another_key(dr: Command, options: tuple[str, ...]) -> None:
    prefix = f"split{len(options)}:"
    odd = [f"{prefix}a{char}b" for char in "\0\n\x0b\x0c\r\x1c\x1d\x1e\x85\u2028\u2029"]
    for key in *odd, f"{prefix}a\tb \\n":
        assert dr("put", key, "v", *["--exact"] * bool(options)).code == 0
    listed = dr("keys", prefix, *options)
    assert (listed.code, listed.out.decode()) == (9, f"{prefix}a\tb \\n\n")
    assert "11 key(s)" in listed.err and "--json" in listed.err
    whole = dr("keys", prefix, "--json", *options)
    assert whole.code == 0 and len(whole.out.decode().splitlines()) == 12


def test_keys_that_people_read_are_distinct_lines() -> None:
    parts = b"\\", b"n", b"\n", b"x85", b"\x85", "\x85".encode(), b"u0085", b"d"
    keys = {b"".join(some) for size in range(5) for some in product(parts, repeat=size)}
    lines = set(map(printable, keys))
    assert len(lines) == len(keys) and all(line.isprintable() for line in lines)
    assert printable("C:\\dir é".encode()) == "C:\\dir é"
    assert [*map(example, [b"a, b", b"a\nb", b"a"])] == ["'a, b'", "a\\nb", "a"]


@pytest.mark.parametrize("has_rows", [True, False])
def test_delete_prefix_drops_the_record_of_a_table(dr: Command, has_rows: bool) -> None:
    record = "dynamo-ray:columns:table:", "--exact"
    dr("put", record[0], "{}", "--exact")
    if has_rows:
        dr("put", "table:1", "{}")
    assert "drop the table table:" in dr("delete", "--prefix", "table:", "--dry-run").err
    assert dr("get", *record).code == 0
    assert dr("delete", "--prefix", "table:", "--yes").code == 0
    assert dr("get", *record).code == dr("get", "table:1").code == 3
