"""Checks that the manual's samples of output are what the commands print.

A sample is the code block after `<!-- sample: NAME -->`. `--rewrite` records it again.
"""

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

import cli.repair.backup
import dynamo_ray
from cli import render
from cli.connect import ClusterAccess
from cli.keys.trace import Traces
from cli.monitor.status import _fetch_status, _show_status
from cli.monitor.status_warnings import warnings_of
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.settings import Settings
from tests.cli.conftest import ROOT, Command, known_as
from tests.monitor.samples import node, sample
from tests.support.loopback import Loopback, Threaded, run

BACKUP = "/mnt/backups/carts-20261018T093000Z"
# Times, sizes, ports and the lengths of bars move with unrelated changes of the code.
MEASURED = re.compile(r"[\d.]+ (?:[µm]?s|[kM]?B)\b|(?<=\.1:)\d+|[\u2500-\u257f]")
Check = Callable[[str, str, str], None]


@pytest.fixture
def check(rewrite: bool) -> Check:
    """A function that compares a page's sample with the given output, apart from measurements."""

    def compare(page: str, name: str, output: str) -> None:
        path = ROOT / "docs" / page
        text = path.read_text("utf-8")
        found = re.search(rf"<!-- sample: {name} -->\n```\w+\n(.*?)```", text, re.DOTALL)
        assert found, f"{page} has no sample {name}"
        if rewrite:
            before, after = text[: found.start(1)], text[found.end(1) :]
            path.write_text(f"{before}{output.strip()}\n{after}", "utf-8")
        else:
            shown, printed = (MEASURED.sub(" ", block).split() for block in (found[1], output))
            assert shown == printed, "run `pytest tests/cli/test_samples.py --rewrite`"

    return compare


def carts_in(folder: Path) -> Loopback:
    """Return a cluster with fixed node ids, so that a key has the same owners in every run."""
    cluster = Loopback(folder, nodes=4)
    members = [replace(m, node=m.name.encode() * 4) for m in cluster.config.members]
    cluster.config = replace(cluster.config, name="carts", members=tuple(members))
    return cluster


@pytest.mark.extended
def test_status_after_a_kill(
    check: Check, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario() -> None:
        async with carts_in(tmp_path) as cluster:
            client = await cluster.connect()
            await cluster.healthy()
            await client.put_many({f"cart:{i}": bytes(200) for i in range(100)}, w=3)
            await cluster.kill_node("n2")
            await asyncio.sleep(2)
            await client.put_many({f"cart:{i}": bytes(200) for i in range(100, 120)}, w=3)
            await asyncio.sleep(2)
            status, copies = await _fetch_status(ClusterAccess(client, cluster.credentials))
            _show_status(status, copies)

    run(scenario())
    lines = capsys.readouterr().out.splitlines(keepends=True)
    output = "".join(line for line in lines if "without the fast path" not in line)
    check("operating/monitoring.md", "status", output)


def test_warning_of_a_slow_disk(check: Check, capsys: pytest.CaptureFixture[str]) -> None:
    nodes = node("n1", fsync_ms=1.2), node("n2", fsync_ms=750.0), node("n3", fsync_ms=1.2)
    [warning] = [text for text in warnings_of(sample(1, *nodes).status, {}) if "slow" in text]
    render.warn(warning)
    check("operating/troubleshooting.md", "slow", capsys.readouterr().out)


@pytest.mark.extended
def test_trace_of_a_put_whose_first_owner_hangs(
    check: Check, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario() -> None:
        async with carts_in(tmp_path) as cluster:
            await cluster.end_coordinator("c2")
            client = await cluster.connect()
            await cluster.healthy()
            for i in range(20):  # the coordinator learns the usual latency
                await client.put(f"cart:{i}", b"milk")
            await asyncio.sleep(0.1)  # its estimate follows at the next tick
            cluster.hang(owner := cluster.owners_of(b"item:42")[0])
            with Traces(True) as traces:
                await client.with_options(trace=traces.callback).put("item:42", b"lamp", CONCURRENT)
            cluster.wake(owner)

    run(scenario())
    output = capsys.readouterr().err
    [took_ms] = re.findall(r"put 'item:42': ([\d.]+) ms", output)
    assert 10 <= float(took_ms) < 30, "the guide says that another owner is asked after 10 ms"
    check("reference/traces.md", "trace", output)


@pytest.mark.extended
def test_dry_runs_of_restores(
    check: Check, dr: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Threaded(tmp_path / "data", nodes=3, settings=Settings(partitions=4)) as threaded:
        cluster = known_as("carts", threaded).cluster
        internals = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
        monkeypatch.setattr(cli.repair.backup, "internals_of", lambda _: internals)
        with dynamo_ray.connect("carts", w=3, timeout_s=10) as client:
            client.put_many({f"p:{i}": b"good" for i in range(100)})
            backup = dr("backup", "create", str(tmp_path / "backups")).out.decode().strip()
            client.delete_many([f"p:{i}" for i in range(12)])
            client.put_many({f"p:{i}": b"wrong" for i in range(99, 103)})
        for mode in "only-missing", "overwrite":
            options = f"carts --{mode} --prefix p: --dry-run"
            done = dr("backup", "restore", backup, *options.split())
            [counts] = re.findall(r"^keys: .*", done.err, re.MULTILINE)
            command = f"$ dynamo-ray backup restore {BACKUP} {options}"
            check("operating/backup.md", mode, f"{command}\n{counts}")
