"""Tests that stored data and names cannot send control characters to a terminal."""

import json
import sys
import unicodedata
from pathlib import Path

import pytest

import dynamo_ray
from cli.escaping import escaped, json_text
from tests.cli.conftest import Command
from tests.support.loopback import Threaded

CONTROLS = "\x1b\x07\x7f\x9b\u202e\u2066\u200f"
TEXT = f"ä{CONTROLS}z"


def test_every_control_character_is_escaped_and_json_keeps_its_meaning() -> None:
    every = "".join(map(chr, range(0xD800)))
    directions = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}
    for text in (escaped(every), json_text(every)):
        assert {c for c in text if unicodedata.category(c) == "Cc"} <= {"\t", "\n"}
        assert not directions & set(map(unicodedata.bidirectional, text))
    assert json.loads(json_text(every)) == every
    assert escaped(plain := "שלום\t👩\u200d💻\r\n") == plain


@pytest.mark.extended
def test_no_command_prints_control_characters_to_a_terminal(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with dynamo_ray.connect("carts") as client:
        client.put(TEXT, TEXT.encode())
        client.exact.put(TEXT, TEXT.encode())
        client.shared_set("äset").add(TEXT)
        client.shared_dict("ädict").update({TEXT: TEXT})
    file = tmp_path / f"{TEXT}.csv"
    file.write_text(f"{TEXT},v\n", "utf-8")
    assert dr("get", TEXT).out == TEXT.encode(), "a pipe gets the exact value"
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for arguments in [
        *(("get", key, *how) for key in (TEXT, "äset", "ädict") for how in ((), ("--json",))),
        ("get", TEXT, "--all"),
        ("get", TEXT, "--exact"),
        ("get", TEXT, "--trace"),
        ("get", "--prefix", "ä"),
        ("get", "--prefix", "ä", "--json"),
        ("keys", "--json"),
        ("where", TEXT, "--json"),
        ("wait", TEXT, "--json"),
        ("put", TEXT, "x", "--exact", "--if-absent", "--json"),
        ("dump", "-"),
        ("dump", "-", "--exact"),
        ("load", str(file)),
        ("data", "inspect", str(file)),
    ]:
        done = dr(*arguments)
        shown = done.out.decode() + done.err
        assert "ä" in shown and not set(shown) & set(CONTROLS), arguments
    assert "redirect the output" in dr("get", TEXT).err
