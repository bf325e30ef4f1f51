"""Tests of the command line's standard streams."""

from __future__ import annotations

import io
import sys

from cli import render, streams


def test_unbuffered_standard_output_survives_short_writes(tmp_path, monkeypatch) -> None:
    class Interrupted(io.FileIO):
        def write(self, data) -> int:
            return super().write(data[:50])

    with Interrupted(tmp_path / "out", "w") as raw, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", io.TextIOWrapper(raw, write_through=True))
        patch.setattr(sys, "__stdout__", sys.stdout)
        streams.prepare()
        render.show_value(b"v" * 100)
        print("t" * 100)
        assert (tmp_path / "out").read_text() == "v" * 100 + "t" * 100 + "\n"
