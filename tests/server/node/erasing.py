"""Helpers that search the nodes' files for values, and run `node snapshot` without Ray."""

import asyncio
from pathlib import Path
from typing import Any

from dynamo_ray.core.node.erasure_steps import Answers, Step, erase
from dynamo_ray.process import runtime
from tests.support.loopback import Loopback, leap

HOUR_S = 3600


def files_with(folder: Path, value: bytes) -> list[str]:
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return [str(path.relative_to(folder)) for path in files if value in path.read_bytes()]


async def pass_hours(hours: float, step_s: float = HOUR_S / 2) -> None:
    """Move all clocks as if the machine slept, and let the members run after each step."""
    process: Any = asyncio.get_running_loop()
    for _ in range(round(hours * HOUR_S / step_s)):
        leap(step_s - 2)
        process.wall_offset_s += step_s - 2
        await asyncio.sleep(2)


async def snapshot_all(cluster: Loopback, timeout_s: float = 100) -> dict[str, str]:
    """Do what `node snapshot` does. Return the problem of each node that has one."""
    loop = asyncio.get_running_loop()
    names = sorted({*cluster.nodes, *(one.name for one in cluster.config.members)})

    async def run(name: str, step: Step) -> dict[str, Any]:
        if name not in cluster.nodes:
            return {"problem": "it is not running"}
        return await cluster.nodes[name].erasure.run(step, timeout_s)

    def ask(step: Step) -> Answers:
        answer = runtime.Answer()

        def begin() -> None:
            answers = asyncio.gather(*(run(name, step) for name in names))
            answers.add_done_callback(answer.set_result)

        loop.call_soon_threadsafe(begin)
        return dict(zip(names, answer.result(10 * timeout_s).result(), strict=True))

    results = await asyncio.to_thread(erase, ask)
    return {name: one["problem"] for name, one in results.items() if "problem" in one}
