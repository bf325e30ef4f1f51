"""Tests of how `get` shows values of the codec "objects"."""

import sys
from datetime import date

import numpy
import pyarrow
import pytest

from dynamo_ray.codecs.objects import encode
from tests.cli.conftest import Command
from tests.support.loopback import Threaded


@pytest.mark.extended
def test_get_decodes_a_stored_python_object_only_if_stdout_is_a_terminal(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = pyarrow.table({"\x1b[2J": [1]})  # Arrow prints the names of columns unescaped
    value = encode({"seen": date(2026, 1, 2), "vector": numpy.zeros(768), "table": table})
    dr("put", "user", "-", stdin=value)
    dr("put", "user", "-", "--exact", stdin=value)
    dr("put", "damaged", "-", stdin=value[:20])
    assert dr("get", "user").out == value
    assert dr("get", "--prefix", "user").out == b"user\t%b\n" % value
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for arguments in (["user"], ["user", "--exact"], ["--prefix", "user"]):
        out = dr("get", *arguments).out
        assert b"{'seen': datetime.date(2026, 1, 2)," in out
        assert len(out) < 400 and b"\x1b" not in out
    assert dr("get", "damaged").out.startswith(rb"\xc1OBJ")
