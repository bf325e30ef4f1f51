"""Tests of `dynamo-ray demo` on real actors, including its cleanup."""

import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli.demo import demo as stage
from cli.demo.demo_steps import DemoScript, Measurements, Narrator
from dynamo_ray import CONCURRENT
from dynamo_ray.errors import BatchError, UnavailableError
from dynamo_ray.native import module
from tests.cli.conftest import IN_A_PROCESS, ROOT, Command
from tests.support.loopback import Loopback, run

TREE = ROOT / "dynamo_ray"
MARK = "DYNAMO_RAY_DEMO_TEST"
GOOD = Measurements(
    objects=3,
    cart=["bread", "milk"],
    siblings=2,
    merged_items=3,
    recovery_s=1.0,
    hints_home_s=1.5,
    killed="n2",
)


def running(mark: str) -> list[int]:
    """Return the pids of the processes that have `mark` in their environment."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            if f"{MARK}={mark}".encode() in (entry / "environ").read_bytes().split(b"\0"):
                found.append(int(entry.name))
        except OSError:
            continue
    return found


def begin(tmp_path: Path, mark: str, *arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-c", IN_A_PROCESS.format(root=str(ROOT)), "demo", *arguments],
        env={**os.environ, MARK: mark, "TMPDIR": str(tmp_path)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )


@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.chaos
def test_demo_kills_node_and_loses_no_write(tmp_path: Path) -> None:
    mark = secrets.token_hex(8)
    child = begin(tmp_path, mark, "--json", "--tree", str(TREE))
    try:
        out, err = child.communicate(timeout=280)
    finally:
        child.kill()
    assert child.returncode == 0, err.decode()
    measured = json.loads(out)
    assert measured["ok"] and measured["objects"] > 50
    assert (measured["failed_requests"], measured["lost"]) == (0, 0)
    assert measured["recovery_s"] > 0 and measured["recovery"]["records"] > 0
    assert measured["most_hints"] > 0
    assert (measured["siblings"], measured["merged_items"]) == (2, 3)
    assert measured["cart"] == ["bread", "milk"]
    assert measured["puts"] > measured["objects"]
    # Python takes over the requests that meet the kill, or that are late on a busy machine.
    assert (measured["fast_path_puts"] > measured["puts"] / 2) == (module() is not None)
    assert running(mark) == [] and list(tmp_path.glob("dynamo-ray-demo-*")) == []


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.parametrize(
    "sign, at",
    [
        (signal.SIGINT, b"starting"),
        # This case also covers the cleanup path of an uninterrupted demo.
        (signal.SIGTERM, b"up:"),
    ],
)
def test_interrupted_demo_leaves_no_processes_or_files(
    tmp_path: Path, sign: signal.Signals, at: bytes
) -> None:
    mark = secrets.token_hex(8)
    child = begin(tmp_path, mark)
    alarm = threading.Timer(280, child.kill)
    alarm.start()
    try:
        assert child.stderr is not None
        for line in child.stderr:
            if at in line:
                time.sleep(1)
                child.send_signal(sign)
                break
        child.communicate()
    finally:
        alarm.cancel()
    assert child.returncode == 130
    assert running(mark) == [] and list(tmp_path.glob("dynamo-ray-demo-*")) == []


# ---- without a cluster


@pytest.mark.parametrize("sign", [signal.SIGTERM, signal.SIGHUP])
def test_signal_ends_demo_with_130_and_cannot_interrupt_cleanup(
    dr: Command, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, sign: signal.Signals
) -> None:
    cleared = []

    class Starting:
        def communicate(self, timeout: float) -> None:
            signal.raise_signal(sign)
            raise AssertionError("the signal did not interrupt the demo")

    def end(starting: Starting) -> None:
        signal.raise_signal(sign)
        cleared.append(starting)

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **__: Starting())
    monkeypatch.setattr(stage, "_end", end)
    ignore = lambda *_: None  # noqa: E731  # or the signal would kill pytest
    before = signal.signal(sign, ignore)
    try:
        assert dr("demo", "--tree", str(TREE)).code == 130
        assert len(cleared) == 1 and list(tmp_path.glob("dynamo-ray-demo-*")) == []
        assert signal.getsignal(sign) is ignore
    finally:
        signal.signal(sign, before)


@pytest.mark.parametrize(
    "wrong",
    [
        {"objects": 0},
        {"lost": 1},
        {"failed_requests": 1},
        {"recovery_s": -1.0},
        {"hints_home_s": -1.0},
        {"siblings": 1},
        {"merged_items": 2},
        {"cart": ["bread", "eggs", "milk"]},
        {"cart": ["milk"]},
    ],
)
def test_demo_succeeds_only_if_all_its_checks_pass(wrong: dict[str, Any]) -> None:
    fields = {name: getattr(GOOD, name) for name in Measurements.__slots__}
    assert GOOD.ok and not Measurements(**{**fields, **wrong}).ok


@pytest.mark.parametrize("lost, code", [(0, 0), (1, 1)])
def test_demo_with_lost_write_exits_1_and_counts_it(
    dr: Command, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, lost: int, code: int
) -> None:
    fields = {name: getattr(GOOD, name) for name in Measurements.__slots__}
    monkeypatch.setattr(
        stage, "_run_demo", lambda *given, **more: Measurements(**{**fields, "lost": lost})
    )
    done = dr("demo", "--tree", str(tmp_path))
    assert done.code == code
    assert f"lost writes      {lost}" in done.out.decode()
    shown = dr("demo", "--tree", str(tmp_path), "--json")
    assert (shown.code, shown.json["ok"], shown.json["lost"]) == (code, not lost, lost)


def test_demo_with_a_missing_input_folder_exits_2(dr: Command, tmp_path: Path) -> None:
    assert dr("demo", "--tree", str(tmp_path / "nowhere")).code == 2


@pytest.mark.extended
def test_demo_removes_a_cart_item_while_a_replica_of_the_cart_is_down(tmp_path: Path) -> None:
    story = DemoScript([], "", TREE, 1, Narrator(0.0))

    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            await cluster.settled()
            client = await cluster.connect()
            key = b"wishes:14075"
            away = next(name for name in cluster.nodes if name not in cluster.owners_of(key))
            await story._fill_set(client, away)
            assert b"eggs" in cluster.states_of(story._set_key.encode())[away]
            await cluster.kill_node(away)
            await story._change_set(client, away)
            await story._read_set(client)  # fails, because it must include the killed node
            assert (story.measures.cart, story.measures.failed_requests) == ([], 1)
            await cluster.start_node(away, first_start=False)
            await cluster.settled()
            await story._read_set(client)

    run(scenario())
    assert (story.measures.cart, story.measures.failed_requests) == (["bread", "milk"], 1)


def test_demo_writes_each_key_with_the_causal_context_of_a_preceding_read(tmp_path: Path) -> None:
    story = DemoScript([], "", TREE, 1, Narrator(0.0))

    async def scenario() -> set[bytes]:
        async with Loopback(tmp_path) as cluster:
            await cluster.settled()
            client = await cluster.connect()
            await client.put(b"file", b"seen", w=3)

            async def get_and_be_overtaken(keys: Any) -> Any:
                found = await client.get_many(keys)
                await client.put(b"file", b"unseen", CONCURRENT, w=3)
                return found

            overtaken: Any = SimpleNamespace(
                get_many=get_and_be_overtaken, put_many=client.put_many
            )
            await story._put(overtaken, {b"file": b"new"})
            return set((await client.get(b"file", r=3)).values)

    assert run(scenario()) == {b"unseen", b"new"}
    assert (story.measures.requests, story.measures.objects) == (2, 1)


def test_demo_comparison_detects_lost_and_altered_writes() -> None:
    """The demo compares each value it reads with the SHA-256 of the acknowledged write."""
    import asyncio
    from hashlib import sha256

    class Liar:
        async def get_many(self, keys: list[bytes]) -> dict[bytes, Any]:
            values = {b"good": (b"v",), b"bent": (b"w",), b"gone": (), b"two": (b"v", b"w")}
            found = {key: SimpleNamespace(values=values[key]) for key in keys if key in values}
            raise BatchError({b"mute": UnavailableError(2, 1)}, found)

    story = DemoScript([], "", TREE, 1, Narrator(0.0))
    keys = [b"good", b"bent", b"gone", b"two", b"mute"]
    story._sums.update((key, sha256(b"v").digest()) for key in keys)
    asyncio.run(story._compare_some(Liar(), keys))  # type: ignore[arg-type]
    assert story.measures.lost == 4
    assert (story.measures.requests, story.measures.failed_requests) == (5, 1)
