"""Tests of `get`, `put` and `delete`."""

import base64
from pathlib import Path

import pytest

from tests.cli.conftest import Command, soon

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("carts")]


def test_a_value_comes_back_byte_for_byte(dr: Command) -> None:
    raw = bytes(range(256)) + b"\r\n\x00"
    assert dr("put", "raw", "-", stdin=raw).code == 0
    found = dr("get", "raw")
    assert (found.code, found.out, found.err) == (0, raw, "")


def test_empty_value_can_be_stored(dr: Command) -> None:
    dr("put", "empty", "")
    assert (dr("get", "empty").code, dr("get", "empty").out) == (0, b"")


def test_a_value_may_come_from_a_file(dr: Command, tmp_path: Path) -> None:
    file = tmp_path / "value"
    file.write_bytes(b"\xff\x00from a file")
    assert dr("put", "filed", "-f", str(file)).code == 0
    assert dr("get", "filed").out == b"\xff\x00from a file"


def test_put_prints_message_to_stderr(dr: Command) -> None:
    done = dr("put", "quiet", "v")
    assert done.out == b"" and "quiet" in done.err


def test_get_of_absent_key_exits_3(dr: Command) -> None:
    found = dr("get", "never-written")
    assert (found.code, found.out) == (3, b"")
    assert dr("get", "never-written", "--json").json["found"] is False


def test_a_deleted_key_is_not_found(dr: Command) -> None:
    dr("put", "gone", "v")
    assert dr("delete", "gone").code == 0
    assert dr("get", "gone").code == 3


def test_delete_of_an_absent_key_succeeds_and_says_that_it_had_no_value(dr: Command) -> None:
    dr("put", "there", "v")
    for options in ((), ("--exact",)):
        nothing = dr("delete", "never-there", *options)
        assert (nothing.code, nothing.err) == (0, "'never-there' held nothing\n")
    assert dr("delete", "there").err == "deleted 'there'\n"
    assert dr("delete", "there").err == "'there' held nothing\n"


@pytest.mark.parametrize("number", ["-5", "-5.25", "-.5"])
def test_negative_number_is_not_parsed_as_option(dr: Command, number: str) -> None:
    assert dr("put", "below", number).code == 0
    assert dr("get", "below").out == number.encode()
    assert dr("put", number, "v").code == 0
    assert dr("keys", number).out.split() == [number.encode()]
    assert dr("get", number).out == b"v"
    assert dr("delete", number).err == f"deleted '{number}'\n"
    refused = dr("put", "below", "-x")
    assert refused.code == 2 and "No such option: -x" in refused.err


def test_get_of_siblings_exits_6_and_lists_them_on_stderr(dr: Command) -> None:
    dr("put", "two", "first")
    dr("put", "two", "second", "--concurrent")
    found = dr("get", "two")
    assert (found.code, found.out) == (6, b"")
    assert "first" in found.err and "second" in found.err
    every = dr("get", "two", "--all")
    assert every.code == 0
    assert [line["utf8"] for line in every.lines] == ["first", "second"]


def test_put_with_the_context_of_a_read_replaces_all_siblings(dr: Command) -> None:
    dr("put", "merge", "a")
    dr("put", "merge", "b", "--concurrent")
    seen = dr("get", "merge", "--json")
    assert seen.code == 6 and len(seen.json["values"]) == 2
    dr("put", "merge", "ab", "--context", seen.json["context"])
    assert dr("get", "merge").out == b"ab"


def test_put_returns_context_for_next_put(dr: Command) -> None:
    first = dr("put", "chain", "1", "--json").json["context"]
    assert dr("put", "chain", "2", "--context", first).code == 0
    # The first version is already replaced, so its context now creates a sibling.
    assert dr("put", "chain", "3", "--context", first).code == 0
    assert dr("get", "chain").code == 6


def test_delete_with_context_keeps_concurrent_value(dr: Command) -> None:
    first = dr("put", "kept", "1", "--json").json["context"]
    dr("put", "kept", "2", "--concurrent")
    assert dr("delete", "kept", "--context", first).code == 0
    assert dr("get", "kept").out == b"2"


def test_json_output_encodes_any_bytes(dr: Command) -> None:
    dr("put", "bytes", "-", stdin=b"\xff\xfe")
    [value] = dr("get", "bytes", "--json").json["values"]
    assert base64.b64decode(value["base64"]) == b"\xff\xfe"
    dr("put", "text", "größe")
    [value] = dr("get", "text", "--json").json["values"]
    assert value["utf8"] == "größe"


def test_non_utf8_arguments_are_stored_unchanged(dr: Command) -> None:
    typed = b"caf\xe9".decode(errors="surrogateescape")
    assert dr("put", typed, typed).code == 0
    assert dr("get", typed).out == b"caf\xe9"
    assert dr("get", "caf?").code == 3


def test_value_put_with_a_ttl_expires(dr: Command) -> None:
    dr("put", "brief", "v", "--ttl", "0.05")
    assert soon(lambda: dr("get", "brief"), lambda found: found.code == 3).code == 3


@pytest.mark.parametrize(
    "arguments",
    [
        ("put", "k"),
        ("put", "k", "v", "-f", "x"),
        ("put", "k", "-f", "/nowhere/at/all"),
        ("put", "k", "v", "--context", "no base64!"),
        ("put", "k", "v", "--context", ""),
        ("put", "k", "v", "--context", "QUJD", "--concurrent"),
        ("put", "k", "v", "--ttl", "0"),
        ("put", "k", "v", "-w", "0"),
        ("get", "k", "--timeout", "0"),
        ("get", "k", "--timeout", "soon"),
        ("get",),
        ("get", "k", "--no-such-option"),
        ("no-such-command",),
    ],
)
def test_invalid_arguments_exit_2(dr: Command, arguments: tuple[str, ...]) -> None:
    assert dr(*arguments).code == 2


def test_context_of_other_key_is_refused(dr: Command) -> None:
    """The context of another key is an error, and is not treated as an empty context."""
    context = dr("put", "mine", "v", "--json").json["context"]
    done = dr("put", "another-key", "v", "--context", context)
    assert done.code == 1 and "context" in done.err


def test_read_quorum_above_replica_count_exits_2(dr: Command) -> None:
    assert dr("get", "k", "-r", "4").code == 2


def test_key_or_value_of_invalid_size_exits_1(dr: Command) -> None:
    done = dr("put", "large", "-", stdin=b"x" * (1024 * 1024 + 1))
    assert done.code == 1 and "1,048,576" in done.err
    assert dr("put", "k" * 1025, "v").code == 1
    assert dr("put", "", "v").code == 1


def test_value_over_frame_limit_is_refused_with_clear_message(dr: Command) -> None:
    done = dr("put", "huge", "-", stdin=b"x" * (70 * 1024 * 1024))
    assert done.code == 1 and "1,048,576" in done.err
