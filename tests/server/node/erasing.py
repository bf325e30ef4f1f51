"""Helpers that search the nodes' files for values, and run `node snapshot` without Ray."""

import asyncio
from collections.abc import Awaitable, Callable, Set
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

    def on_loop(work: Callable[[], Awaitable[Any]]) -> Any:
        answer = runtime.Answer()
        loop.call_soon_threadsafe(
            lambda: asyncio.ensure_future(work()).add_done_callback(answer.set_result)
        )
        return answer.result(10 * timeout_s).result()

    def ask(step: Step) -> Answers:
        answers = on_loop(lambda: asyncio.gather(*(run(name, step) for name in names)))
        return dict(zip(names, answers, strict=True))

    async def compact(checksums: Set[int]) -> str:
        client = await cluster.connect()
        return await client._erase_removed(client.keys(), checksums, timeout_s)

    results = await asyncio.to_thread(erase, ask, lambda some: on_loop(lambda: compact(some)))
    return {name: one["problem"] for name, one in results.items() if "problem" in one}
