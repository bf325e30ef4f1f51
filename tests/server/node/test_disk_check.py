"""Tests of the message in which nodes exchange their bookmarks."""

import pytest

from dynamo_ray.core.node.disk_check import Report
from dynamo_ray.server.node.disk_check import _decode, _encode


def test_report_arrives_with_the_partitions_that_are_behind():
    report = Report(b"node-one", None, None, {}, frozenset({0, 1, 2}), frozenset({0, 2}))
    assert _decode(list(_encode(report))) == report


@pytest.mark.parametrize("partitions", [[[0]], [["0"], []], [[], [None]], [[], 0]])
def test_report_with_malformed_partitions_is_refused(partitions):
    assert _decode([b"node-one", b"", b"", [], *partitions]) is None
