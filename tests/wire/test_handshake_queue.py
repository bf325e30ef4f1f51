"""Tests that queued TLS handshakes start in order, one per event loop iteration."""

import asyncio
from typing import Any

from dynamo_ray.wire.handshake_queue import HandshakeQueue


def test_handshakes_begin_one_per_loop_iteration_in_order(on_one_loop: Any) -> None:
    @on_one_loop
    async def _(net: Any) -> None:
        turns = 0
        begun: list[tuple[int, int]] = []

        def count() -> None:
            nonlocal turns
            turns += 1
            asyncio.get_running_loop().call_soon(count)

        async def begin(one: int) -> None:
            await pace.turn()
            begun.append((one, turns))

        pace = HandshakeQueue()
        waiting = [asyncio.create_task(begin(one)) for one in range(6)]
        count()
        await asyncio.sleep(0)
        waiting[2].cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        assert [one for one, _ in begun] == [0, 1, 3, 4, 5]
        first = begun[0][1]
        assert [turn - first for _, turn in begun] == [0, 1, 2, 3, 4], "no iteration is skipped"
        await begin(6)
        assert begun[-1][0] == 6, "the queue must still work after being idle"
