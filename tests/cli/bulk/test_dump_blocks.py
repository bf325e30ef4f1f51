"""Tests of how `dump` turns a block of states into lines."""

import io
import json

import pytest

from cli.bulk.dump import NdJsonSink, _table
from cli.escaping import json_text
from cli.render import named
from dynamo_ray.core.scan.partition_scan import Rows
from dynamo_ray.core.versions.merge import merge
from tests.admin.test_restore_blocks import written


@pytest.mark.parametrize("value", [b"", b'"%s\\\r\n', b"\x7f", "é\u202e".encode(), b"\xff"])
def test_lines_are_in_order_and_lack_deleted_and_expired_keys(value: bytes) -> None:
    both = merge(written("a", 1, b"1", 0), written("b", 1, b"2", 0))
    deleted, expired = written("a", 1, None, 0), written("a", 1, value, 9)
    states = [deleted, both, written("a", 1, value, 2**60), expired, both, both]
    page = Rows(b"a b c d e f".split(), states)
    NdJsonSink(file := io.BytesIO(), False).write(_table(page, 10, 100))
    lines = file.getvalue().decode().splitlines()[1:]
    rows = [f"{row['key']}{row['sibling']}" for row in map(json.loads, lines)]
    assert rows == "b0 b1 c0 e0 e1 f0 f1".split()
    row = {"key": "c", **named("value", value), "sibling": 0, "siblings": 1, "wall_ms": 5}
    assert lines[2] == json_text(row | {"expiry_ms": 2**60})
