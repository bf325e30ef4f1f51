"""The `demo` command, which runs a demonstration on a temporary cluster."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from dynamo_ray.profiles.files import Profile, load_profile

from .. import render
from ..exits import CommandError, Exit, UsageError
from ..interrupts import signals_ignored, signals_interrupt
from ..options import JSON, flag, option

if TYPE_CHECKING:
    from .demo_steps import Measurements, Narrator

NAME = "demo"
NODES, N, R, W = 5, 3, 2, 2
SHAPE = (f"--nodes={NODES}", f"--n={N}", f"--r={R}", f"--w={W}")
START_S = 150.0
HOME_VARIABLE = "DYNAMO_RAY_HOME"
# These belong to the user's own clusters.
OTHER_VARIABLES = (
    "DYNAMO_RAY_TOKEN",
    "RAY_ADDRESS",
    "RAY_AUTH_MODE",
    "RAY_AUTH_TOKEN",
    "RAY_AUTH_TOKEN_PATH",
)


def demo(
    tree: Path | None = option(
        "The folder to load; by default Python's standard library.", metavar="DIR", empty=True
    ),
    seed: int = option("Random seed that selects the node to kill.", default=1),
    keep: bool = flag("Keep the data directory, and print its path."),
    as_json: bool = JSON,
) -> None:
    """Load files into a temporary cluster, kill a node midway, and show that no data is lost.

    Exits with code 0 only if no request failed, no write was lost and the node recovered.
    """
    folder = tree or Path(sysconfig.get_path("stdlib"))
    if not folder.is_dir():
        raise UsageError(f"{folder} is not a folder; set --tree to a folder of files to load")
    # Scripts get no live page.
    measures = _run_demo(folder, seed, keep, offers=sys.stderr.isatty() and not as_json)
    if as_json:
        render.show_result("demo/1", ok=measures.ok, **asdict(measures))
    else:
        _show(measures)
    if not measures.ok:
        raise CommandError(
            Exit.FAILED,
            "the demo failed one of its checks (no failed requests, no lost writes, the killed "
            "node recovers, a removed item stays removed, siblings merge); the results above show "
            "which",
        )


def _run_demo(folder: Path, seed: int, keep: bool, *, offers: bool) -> Measurements:
    from . import demo_steps
    from .demo_page import demo_page

    started = time.monotonic()
    narrator = demo_steps.Narrator(started)
    with (
        signals_interrupt(),
        _environment(keep, narrator) as place,
        demo_page(NAME, wanted=offers) as page,
    ):
        narrator.note = page.note
        if page.link:
            narrator.log(f"you can also watch it in a browser: {page.link}")
        narrator.log(f"starting {NODES} storage nodes and a Ray of their own, data in {place}")
        with _cluster_in(place) as profile:
            took_s = time.monotonic() - started
            narrator.log(f"up: every key on {N} nodes, reads take {R} answers, writes {W}", took_s)
            script = demo_steps.DemoScript(profile.addresses, profile.token, folder, seed, narrator)
            try:
                measures = asyncio.run(script.play())
                page.end(_summary(measures))
            finally:
                page.end("The demo was ended early. This page shows the data up to then.")
            measures.start_s = round(took_s, 3)
            narrator.log("the end; stopping everything")
    measures.total_s = round(time.monotonic() - started, 3)
    return measures


def _summary(measures: Measurements) -> str:
    found = f"{measures.failed_requests:,} of {measures.requests:,} requests failed"
    lost = f"{measures.lost:,} writes were lost"
    if measures.ok:
        found = f"{measures.killed} was killed, none of {measures.requests:,} requests failed"
        lost = "nothing was lost"
    return f"The demo has ended: {found}, and {lost}. This page still shows its data."


@contextmanager
def _environment(keep: bool, narrator: Narrator) -> Iterator[Path]:
    folder = Path(tempfile.mkdtemp(prefix="dynamo-ray-demo-"))
    before = dict(os.environ)
    for name in OTHER_VARIABLES:
        os.environ.pop(name, None)
    os.environ[HOME_VARIABLE] = str(folder / "home")
    try:
        yield folder
    finally:
        os.environ.clear()
        os.environ.update(before)
        if keep:
            narrator.log(f"the data is kept in {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _cluster_in(folder: Path) -> Iterator[Profile]:
    """Start a cluster and a Ray instance, yield the connection details, and stop both on exit.

    `start` runs as a subprocess in a separate session, so that Ctrl-C cannot interrupt it halfway.
    This also keeps Ray and its output out of this process.
    """
    starting = subprocess.Popen(
        [sys.executable, "-c", _start_command(), str(folder / "data"), *SHAPE],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    try:
        try:
            with render.elapsed_timer("starting"):
                _, stderr = starting.communicate(timeout=START_S)
        except subprocess.TimeoutExpired:
            text = f"the demo cluster did not start within {START_S:g} s; retry on an idle machine"
            raise CommandError(Exit.FAILED, text) from None
        profile = load_profile(NAME)
        if starting.returncode or profile is None:
            lines = stderr.decode(errors="replace").strip().splitlines()
            reason = lines[-1] if lines else "the demo cluster failed to start, without a message"
            raise CommandError(Exit.FAILED, reason.removeprefix("error: "))
        yield profile
    finally:
        with signals_ignored():
            _end(starting)


def _start_command() -> str:
    return (
        f"import sys; sys.path[:] = {[*map(str, sys.path)]!r}; "
        f"from {__name__.partition('.')[0]}.main import run; "
        f"run(['start', {NAME!r}, '--data-dir', *sys.argv[1:]])"
    )


def _end(starting: subprocess.Popen[bytes]) -> None:
    from dynamo_ray.cluster.finding import running

    try:
        starting.wait(START_S)
    except subprocess.TimeoutExpired:
        starting.kill()
    profile = load_profile(NAME)
    if profile is not None:
        running.end(profile.ray)


def _show(found: Measurements) -> None:
    load_s, share = max(found.load_s, 1e-3), found.fast_path_puts / max(found.puts, 1)
    cart = ", ".join(found.cart) or "empty"
    rows = {
        "objects": f"{found.objects:,}",
        "bytes": render.size(found.bytes),
        "files skipped": f"{found.refused:,}  (never sent to the cluster)",
        "failed requests": f"{found.failed_requests:,} of {found.requests:,}",
        "lost writes": f"{found.lost:,}",
        "longest pause": f"{found.longest_pause_s * 1000:,.0f} ms  (of the writer, for one answer)",
        "hints": f"{found.most_hints:,} at most; home {found.hints_home_s:.1f} s after the kill",
        "recovery": f"{found.recovery_s:.1f} s from the kill until the node served again",
        "shared set": f"{cart}  (eggs were removed while a node was dead)",
        "siblings": f"{found.siblings} concurrent lists, merged to {found.merged_items} items",
        "fast path": f"{found.fast_path_puts:,} of {found.puts:,} puts ({share:.1%}) "
        "were served in C",
        "load": f"{found.bytes / load_s / 1e6:,.1f} MB/s, {found.objects / load_s:,.0f} objects/s",
        "total": f"{found.total_s:.1f} s",
    }
    for what, text in rows.items():
        render.show(f"{what:<16} {text}")
    verdict = "nothing was lost" if found.ok else "NOT as it should be"
    render.show(verdict, "green" if found.ok else "red")
