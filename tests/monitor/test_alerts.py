"""Checks that alerts and the dashboard use only exported metrics and existing runbook sections."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from dynamo_ray import monitor
from dynamo_ray.core.metrics.families import HISTOGRAM
from dynamo_ray.monitor.dashboard import WIDTH, dashboard
from dynamo_ray.monitor.samples import KNOWN_FAMILIES
from tests.monitor.test_exposition import PROMTOOL, needs_promtool

ROOT = Path(__file__).resolve().parents[2]
RULES = Path(monitor.__file__).with_name("alerts.yml")
LABELS = {"cluster", "member", "role", "job", "instance", "le"}


def _rules() -> list[dict[str, Any]]:
    return [
        rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]
    ]


def _queries() -> Iterator[str]:
    yield from (rule["expr"] for rule in _rules())
    board = dashboard()
    yield from (one["expr"] for one in board["annotations"]["list"])
    yield from (target["expr"] for one in board["panels"] for target in one.get("targets", ()))
    yield board["templating"]["list"][1]["definition"]


def _samples() -> dict[str, set[str]]:
    """Return the label names of every sample that can be exported, by sample name."""
    found = {"up": LABELS}
    for family in KNOWN_FAMILIES.values():
        ends = ("_bucket", "_sum", "_count") if family.kind == HISTOGRAM else ("",)
        found |= {family.name + end: LABELS | {*family.labels} for end in ends}
    return found


def test_queries_use_only_exported_metrics_and_labels() -> None:
    samples, asked = _samples(), set()
    for query in _queries():
        for name, labels in re.findall(r"\b((?:dynamo|process)_\w+|up)\b(?:\{([^}]*)\})?", query):
            assert name in samples, f"{name} is not exported: {query}"
            asked.add(name)
            wanted = set(re.findall(r"(\w+)(?:=~|!=|=)", labels))
            assert wanted <= samples[name], f"{name} has no label {wanted - samples[name]}"
    assert len(asked) > 20


def test_five_alerts_are_urgent_and_each_names_a_runbook_section() -> None:
    rules = _rules()
    assert [rule["labels"]["severity"] for rule in rules].count("page") == 5
    for rule in rules:
        runbook = rule["annotations"]["runbook"]
        page = re.match(r"docs/[\w/]+\.md", runbook)
        assert page, runbook
        headings = re.findall(r"^#+ (.+)$", (ROOT / page[0]).read_text("utf-8"), re.MULTILINE)
        named = re.findall(r"section ([A-Z][\w ]+)", runbook)
        assert named and set(named) <= set(headings), runbook


def test_dashboard_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    panels = dashboard()["panels"]
    for panel in panels:
        place = panel["gridPos"]
        assert place["x"] + place["w"] <= WIDTH
        covers = {
            (place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])
        }
        assert not covers & taken, panel["title"]
        taken |= covers
    assert len({panel["id"] for panel in panels}) == len(panels)


@pytest.mark.slow
@needs_promtool
def test_alert_rules_pass_promtool_tests(tmp_path: Path) -> None:
    assert PROMTOOL is not None
    shutil.copy(RULES, tmp_path)
    shutil.copy(Path(__file__).with_name("alerts_test.yml"), tmp_path)
    for what in (("check", "rules", "alerts.yml"), ("test", "rules", "alerts_test.yml")):
        done = subprocess.run([PROMTOOL, *what], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
