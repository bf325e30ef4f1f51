"""Counts how often a call sends its value over the network."""

import asyncio
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Collection
from typing import Any

from benchmarks.harness.workloads import SETTLE_S, Missing
from benchmarks.questions.call_cost.calls import CALLS
from benchmarks.questions.call_cost.loads import prepare_chunk, run_chunk
from benchmarks.questions.call_cost.sections import Case

CHUNKS = 8


async def copies_sent(case: Case, client: Any, pids: Collection[int]) -> float:
    """Return the bytes that all `pids` send for a call, as a multiple of its value's size."""
    step, keys = await prepare_chunk(case, client)
    before = await _bytes_sent(pids)
    calls = len(await run_chunk(case.load, step, [*keys] * CHUNKS, Counter()))
    return (await _bytes_sent(pids) - before) / calls / CALLS[case.call].value_bytes


async def _bytes_sent(pids: Collection[int]) -> int:
    if shutil.which("ss") is None:
        raise Missing("apt-get install iproute2")
    await asyncio.sleep(SETTLE_S)
    sockets = await asyncio.to_thread(subprocess.check_output, ["ss", "-tipHO"], text=True)
    found = re.findall(r"pid=(\d+).*bytes_acked:(\d+)", sockets)
    return sum(int(sent) for pid, sent in found if int(pid) in pids)
