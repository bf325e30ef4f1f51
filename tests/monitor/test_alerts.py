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
LABELS = {"cluster", "member", "role", "namespace", "job", "instance", "le"}
BACKUP_DUE = "dynamo_backup_due_timestamp_seconds"  # written by the user's script for cron
CASES = Path(__file__).with_name("alerts_test.yml")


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
    found = {"up": LABELS, BACKUP_DUE: LABELS}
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
    rules = [rule for rule in _rules() if "alert" in rule]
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


def _assert_promtool_passes(folder: Path, cases: list[Any], interval: str = "15s") -> None:
    shutil.copy(RULES, folder)
    content = {"rule_files": [RULES.name], "evaluation_interval": interval, "tests": cases}
    (folder / CASES.name).write_text(yaml.safe_dump(content))
    for what in (("check", "rules", RULES.name), ("test", "rules", CASES.name)):
        done = subprocess.run([PROMTOOL, *what], cwd=folder, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


def _series(name: str, values: Any, **labels: str) -> dict[str, str]:
    pairs = ",".join(f'{label}="{value}"' for label, value in labels.items())
    return {"series": f"{name}{{{pairs}}}", "values": str(values)}


def _case(name: str, series: list[Any], alert: str, at: str, *firing: str) -> dict[str, Any]:
    """Return a case in which `alert` fires once for each set of labels in `firing`."""
    query = f'count by (namespace, id) (ALERTS{{alertname="{alert}",alertstate="firing"}})'
    samples = [{"labels": f"{{{labels}}}", "value": 1} for labels in firing]
    check = {"expr": query, "eval_time": at, "exp_samples": samples}
    return {"name": name, "interval": "5m", "input_series": series, "promql_expr_test": [check]}


@pytest.mark.slow
@needs_promtool
def test_alert_rules_pass_promtool_tests(tmp_path: Path) -> None:
    _assert_promtool_passes(tmp_path, yaml.safe_load(CASES.read_text())["tests"])


@pytest.mark.slow
@needs_promtool
def test_each_case_has_the_same_alerts_for_each_of_two_exporters(tmp_path: Path) -> None:
    """A rule that drops a label of the exporters merges their clusters, or counts one twice."""
    cases = [one for one in yaml.safe_load(CASES.read_text())["tests"] if one["input_series"]]
    for case in cases:
        case["input_series"] = [
            one | {"series": one["series"].replace("{", f'{{instance="{instance}",')}
            for one in case["input_series"]
            for instance in "ab"
        ]
        for check in case["alert_rule_test"]:
            if check["alertname"] != "DynamoNobodyAnswers":
                check["exp_alerts"] = [
                    one | {"exp_labels": one["exp_labels"] | {"instance": instance}}
                    for one in check["exp_alerts"]
                    for instance in "ab"
                ]
    _assert_promtool_passes(tmp_path, cases)


def test_rules_drop_no_label_of_an_exporter() -> None:
    across_exporters = {"DynamoNobodyAnswers", "DynamoBackupsStopped", "dynamo:backup_cronjob_late"}
    dropping = [rule for rule in _rules() if re.search(r"\b(by|on) *\(", rule["expr"])]
    assert {rule.get("alert") or rule["record"] for rule in dropping} == across_exporters


@pytest.mark.slow
@needs_promtool
def test_missing_metrics_are_noticed_for_each_cluster_but_not_for_each_exporter(
    tmp_path: Path,
) -> None:
    def exporter(values: str, id: str, **target: str) -> list[Any]:
        target = {"cluster": "carts", "job": "stores"} | target
        info = [_series("dynamo_cluster_info", values, id=id, **target)] if id else []
        return [*info, _series("dynamo_member_up", values, member="n1", **target)]

    def case(name: str, ended: dict[str, str], other: dict[str, str], *firing: str) -> Any:
        series = exporter("1 stale", **{"instance": "a"} | ended)
        series += exporter("_ 1x9", **{"instance": "b"} | other)
        return _case(name, series, "DynamoNobodyAnswers", "20m", *firing)

    x, y, old = {"id": "x"}, {"id": "y"}, {"id": ""}
    here, there = {"namespace": "here"}, {"namespace": "there"}
    cases = [
        case("two clusters", x, y, 'id="x"'),
        case("two namespaces", x | here, y | there, 'id="x",namespace="here"'),
        case("a copy of the disks", x | here, x | there, 'id="x",namespace="here"'),
        case("two exporters", x, x),
        case("two exporters in two jobs", x, x | {"job": "spare"}),
        case("a new cluster at the exporter", x, y | {"instance": "a"}),
        case("a new cluster in the namespace", x | here, y | here),
        case("no ids, two namespaces", old | here, old | there, 'namespace="here"'),
        case("no ids, two jobs", old, old | {"job": "spare"}, ""),
        case("no ids, two exporters", old, old),
        case("an upgrade", old, x),
    ]
    _assert_promtool_passes(tmp_path, cases, "1m")


@pytest.mark.slow
@needs_promtool
def test_alert_fires_six_hours_after_a_backup_was_due_and_only_then(tmp_path: Path) -> None:
    hour, day, names = 3600, 86_400, {"namespace": "here", "cronjob": "carts-backup"}
    metrics = {
        "began": "status_last_schedule_time",
        "succeeded": "status_last_successful_time",
        "due": "next_schedule_time",
        "suspended": "spec_suspend",
        "created": "created",
    }

    def cronjob(**given: Any) -> list[Any]:
        """Return the series of kube-state-metrics. A number holds for all of the time."""
        given = {"created": -9 * day, "due": day} | given
        values = {x: f"{one}+0x99" if isinstance(one, int) else one for x, one in given.items()}
        return [_series(f"kube_cronjob_{metrics[x]}", one, **names) for x, one in values.items()]

    def store(namespace: str = "here", name: str = "carts") -> list[Any]:
        return [_series("dynamo_healthy", "1x99", cluster=name, namespace=namespace)]

    def case(name: str, series: list[Any], *firing: str, at: str = "7h") -> Any:
        return _case(name, series, "DynamoBackupsStopped", at, *firing)

    here, failed = 'namespace="here"', cronjob(began=0, succeeded=-day)
    hourly = " ".join(f"{n * hour}+0x11" for n in range(8))
    cases = [
        case("no schedule", store()),
        case("not yet due", store() + cronjob()),
        case("a success", store() + cronjob(began=0, succeeded=60)),
        case("a weekly success", store() + cronjob(began=-6 * day, succeeded=60 - 6 * day)),
        case("one is always running", store() + cronjob(began=hourly, succeeded="-1+300x99")),
        case("a slow run", store() + failed, at="5h"),
        case("a failure, or a pod that does not start", store() + failed, here),
        case("a later success", store() + cronjob(began=0, succeeded=f"_x71 {6 * hour}+0x20")),
        case("never a success", store() + cronjob(began=hourly, created=0), here),
        case("no run begins", store() + cronjob(due=0), here),
        case("suspended", store() + cronjob(suspended=1), here),
        case("resumed", store() + cronjob(suspended="1x40 0x59")),
        case(
            "the schedule is removed", store() + cronjob(began="0x40 stale", created="0x40 stale")
        ),
        case("two namespaces", store() + store("there") + failed, here),
        case("another program's CronJob", store("there") + store(name="other") + failed),
        case("a static target", store("") + failed, here),
        case("cron is late", [_series(BACKUP_DUE, f"{hour}+0x99", cluster="carts")], ""),
        case("cron is in time", [_series(BACKUP_DUE, f"{day}+0x99", cluster="carts")]),
    ]
    _assert_promtool_passes(tmp_path, cases, "5m")
