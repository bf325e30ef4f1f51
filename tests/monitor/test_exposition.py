"""Tests of the Prometheus output: its text format, label escaping and absence of stale values."""

import os
import re
import shutil
import subprocess

import pytest

from dynamo_ray.monitor.exposition import render_metrics
from dynamo_ray.monitor.samples import KNOWN_FAMILIES
from tests.monitor.samples import coordinator, counts, node, sample

PROMTOOL = os.environ.get("PROMTOOL") or shutil.which("promtool")
needs_promtool = pytest.mark.skipif(
    PROMTOOL is None, reason="promtool is not on PATH and not named by PROMTOOL"
)
LINE = re.compile(r'[a-z_]+\{(?:[a-z_]+="(?:[^"\\\n]|\\["\\n])*",?)+\} [-+0-9.e]+')


def test_exposed_lines_follow_prometheus_format() -> None:
    text = render_metrics(
        sample(9.0, node("n1", hints={'"n\\2\n': 3}), metrics={"c1": counts(5, 0.02)})
    )
    samples = [line for line in text.splitlines() if not line.startswith("#")]
    assert not [line for line in samples if not LINE.fullmatch(line)]
    assert 'dynamo_hints{cluster="shop",member="n1",role="node",owner="\\"n\\\\2\\n"} 3' in samples
    c1 = 'cluster="shop",member="c1",role="coordinator",op="put"'
    assert f'dynamo_operations_total{{{c1},outcome="ok"}} 5' in samples
    assert f'dynamo_request_seconds_bucket{{{c1},le="0.01"}} 0' in samples
    assert f'dynamo_request_seconds_bucket{{{c1},le="0.022"}} 5' in samples
    assert f'dynamo_request_seconds_bucket{{{c1},le="+Inf"}} 5' in samples
    assert f"dynamo_request_seconds_count{{{c1}}} 5" in samples
    assert 'dynamo_partitions{cluster="shop",copies_up="1"} 8' in samples


def test_unresponsive_node_is_exported_as_down_with_no_other_metrics() -> None:
    text = render_metrics(sample(9.0, node("n1"), node("n2", state="silent", pid=0)))
    assert [line for line in text.splitlines() if 'member="n2"' in line] == [
        'dynamo_member_up{cluster="shop",member="n2",role="node"} 0'
    ]


def _of_everything() -> str:
    """Return the Prometheus text for a sample that has a value in every metric family."""
    full = node(
        "n1",
        version="1.0",
        hints={"n2": 1},
        handover={"left": 1, "given": 2, "keys": 3, "bytes": 4},
        repair={"round_s": 5.0, "comparisons": 6, "keys_received": 7, "keys_sent": 8, "bytes": 9},
        memory={"used": 1, "bound": 2},
        disk={"free": 1, "total": 2, "reserve": 1},
        exact={"keys": 1, "live_keys": 1, "without_votes": 0},
    )
    return render_metrics(
        sample(9.0, full, coordinators=[coordinator(version="1.0", in_flight=1, late_replies=2)])
    )


@needs_promtool
def test_promtool_accepts_exposed_metrics() -> None:
    assert PROMTOOL is not None
    done = subprocess.run(
        [PROMTOOL, "check", "metrics"], input=_of_everything(), capture_output=True, text=True
    )
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_metric_names_end_with_units_and_have_descriptions() -> None:
    for family in KNOWN_FAMILIES.values():
        assert family.name.startswith(("dynamo_", "process_")) and len(family.about) > 10, (
            family.name
        )
        assert family.name.endswith("_total") == (family.kind == "counter"), family.name
        assert family.name.endswith("_seconds") or family.kind != "histogram", family.name
