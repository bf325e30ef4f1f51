"""Tests of `dynamo-ray metrics`, both printing once and serving Prometheus scrapes."""

import json
import os
import re
import shutil
import signal
import socket
import string
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from cli.monitor.metrics import parse_listen
from dynamo_ray.monitor.access import token_for
from dynamo_ray.monitor.dashboard import dashboard
from tests.cli.conftest import IN_A_PROCESS, ROOT, Command, known_as
from tests.support.loopback import Threaded

PROMETHEUS = os.environ.get("PROMETHEUS") or shutil.which("prometheus")
PATIENCE_S = 120.0


@pytest.mark.extended
def test_metrics_command_prints_prometheus_format(dr: Command, carts: Threaded) -> None:
    done = dr("metrics")
    assert done.code == 0
    assert b'dynamo_member_up{cluster="loopback",member="n1",role="node"} 1\n' in done.out
    assert b"# TYPE dynamo_keys gauge\n" in done.out


def test_metrics_command_prints_dashboard_and_alert_rules(dr: Command) -> None:
    assert dr("metrics", "--dashboard").json == json.loads(json.dumps(dashboard()))
    assert len(yaml.safe_load(dr("metrics", "--alerts").out)["groups"]) == 2


@pytest.mark.extended
def test_metrics_token_is_derived_from_the_cluster_token_unless_set_in_the_environment(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert dr("metrics", "--show-token").out.decode().strip() == token_for(carts.cluster.token)
    monkeypatch.setenv("DYNAMO_RAY_WATCH_TOKEN", "of-a-secret-in-kubernetes")
    assert dr("metrics", "--show-token").out == b"of-a-secret-in-kubernetes\n"
    monkeypatch.setenv("DYNAMO_RAY_WATCH_TOKEN", "short")
    assert dr("metrics", "--show-token").code == 2


@pytest.mark.extended
@pytest.mark.parametrize("place", ["localhost", "localhost:x", "localhost:70000", "a b:1"])
def test_invalid_listen_address_exits_2(dr: Command, carts: Threaded, place: str) -> None:
    done = dr("metrics", "--listen", place)
    assert done.code == 2 and "HOST:PORT" in done.err


def test_only_a_colon_without_a_host_stands_for_every_address() -> None:
    hosts = [parse_listen(one)[0] for one in (":80", "80", "[::1]:80", "0.0.0.0:80")]
    assert hosts == ["", "127.0.0.1", "::1", "0.0.0.0"]


@pytest.mark.extended
def test_listen_port_in_use_is_reported(dr: Command, carts: Threaded) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = dr("metrics", "--listen", f"127.0.0.1:{port}")
    assert done.code == 2 and f"port {port} of 127.0.0.1 is in use" in done.err


def _until(look: Callable[[], Any]) -> Any:
    """Poll `look` and return its first true result."""
    deadline = time.monotonic() + PATIENCE_S
    while not (found := look()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


def _read(url: str) -> str:
    """Return the body at `url`, or "" if the request fails."""
    try:
        with urllib.request.urlopen(url, timeout=5) as answer:
            return str(answer.read().decode())
    except OSError, urllib.error.HTTPError:
        return ""


def _legend(form: str, labels: dict[str, str]) -> str:
    return re.sub(r"{{(\w+)}}", lambda name: labels[name[1]], form)


@contextmanager
def _process(*command: str, **settings: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, text=True, **settings) as process:
        try:
            yield process
        finally:
            process.kill()


def _with_variables(query: str) -> str:
    return string.Template(query).safe_substitute(cluster="loopback", namespace=".*", instance=".*")


@contextmanager
def _serving() -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run `dynamo-ray metrics --listen` and yield its process and URL."""
    code = IN_A_PROCESS.format(root=str(ROOT))
    command = [sys.executable, "-c", code, "metrics", "--listen", "127.0.0.1:0"]
    with _process(*command, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        for line in process.stderr:  # a note about the fast path may come first
            if found := re.search(r"http://\S+/", line):
                yield process, found[0]
                break


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("sign", [signal.SIGTERM, signal.SIGINT])
def test_metrics_server_waits_for_cluster_to_start(
    tmp_path: Path, at_home: Path, sign: signal.Signals
) -> None:
    with _serving() as (process, address):
        assert process.stderr is not None
        assert "waiting for the cluster" in process.stderr.readline()
        assert _read(f"{address}healthz") == "ok\n" and not _read(f"{address}metrics")
        with Threaded(tmp_path / "late", nodes=3) as threaded:
            known_as("late", threaded)
            _until(lambda: 'member="n3",role="node"} 1' in _read(f"{address}metrics"))
            assert any("cluster 'loopback' answers" in line for line in process.stderr)
            process.send_signal(sign)
            assert process.wait(PATIENCE_S) == 0
        assert "Traceback" not in process.stderr.read()


@pytest.mark.slow
@pytest.mark.skipif(
    PROMETHEUS is None, reason="prometheus is not on PATH and not named by PROMETHEUS"
)
def test_prometheus_sees_a_node_die_and_come_back(tmp_path: Path, fragile: Threaded) -> None:
    """A real Prometheus fires an alert for a killed node, using a shortened alert delay."""
    assert PROMETHEUS is not None
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with _serving() as (_, address):
        target = urllib.parse.urlsplit(address).netloc
        job = {"job_name": "dynamo_ray", "static_configs": [{"targets": [target]}]}
        away = {"alert": "Away", "expr": "dynamo_member_up == 0", "for": "2s"}
        (tmp_path / "rules.yml").write_text(
            yaml.safe_dump({"groups": [{"name": "test", "rules": [away]}]})
        )
        settings = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "scrape_configs": [job],
            "rule_files": ["rules.yml"],
        }
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(settings))
        options = [
            f"--config.file={tmp_path / 'prometheus.yml'}",
            f"--storage.tsdb.path={tmp_path / 'numbers'}",
            f"--web.listen-address=127.0.0.1:{port}",
        ]
        with _process(PROMETHEUS, *options, stderr=subprocess.DEVNULL):

            def rows(query: str) -> list[dict[str, Any]]:
                """Return the result rows of a Prometheus query."""
                at = f"http://127.0.0.1:{port}/api/v1/query?query={urllib.parse.quote(query)}"
                return list(json.loads(_read(at))["data"]["result"])

            def by_member(query: str) -> dict[str, str]:
                """Return the value of a Prometheus query for each member."""
                return {row["metric"].get("member", ""): row["value"][1] for row in rows(query)}

            _until(lambda: _read(f"http://127.0.0.1:{port}/-/ready"))

            _until(lambda: set(by_member("dynamo_member_up").values()) == {"1"})
            assert by_member("dynamo_keys").keys() >= {"n2", "n3"}
            fragile.run(fragile.cluster.kill_node("n2"))
            _until(lambda: by_member("dynamo_member_up == 0") == {"n2": "0"})
            _until(lambda: "n2" in by_member('ALERTS{alertstate="firing"}'))
            assert "n2" not in by_member("dynamo_keys"), "a down node must not export stale metrics"
            [mark] = dashboard()["annotations"]["list"]
            marked = by_member(_with_variables(mark["expr"]))
            assert marked["n2"] == "1", "Grafana annotates only values above 0"
            assert by_member("up") == {"": "1"}
            fragile.run(fragile.cluster.start_node("n2", first_start=False))
            _until(lambda: not by_member("dynamo_member_up == 0"))
            for panel in dashboard()["panels"]:
                lines = []
                for target in panel.get("targets", ()):
                    query = _with_variables(target["expr"])
                    found = rows(query.replace("$__rate_interval", "1m"))
                    lines += [_legend(target["legendFormat"], row["metric"]) for row in found]
                    assert len(found) == 1 or panel["type"] != "stat", query
                assert len(set(lines)) == len(lines), f"{panel['title']}: {lines}"
