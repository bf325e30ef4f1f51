"""Tests of a session whose cluster is upgraded, restarts on new ports, or does not answer."""

import asyncio
import json
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport import session as sessions
from dynamo_ray.client.transport.session import Address, Session
from dynamo_ray.errors import DynamoError, UnavailableError
from dynamo_ray.testing import loopback
from dynamo_ray.wire.keys import peer_credentials
from dynamo_ray.wire.options import Options
from tests.support.loopback import Loopback
from tests.support.loopback import run as run_virtually
from tests.support.loopback import run_for_real as run

pytestmark = pytest.mark.extended


def test_unknown_cluster_setting_from_a_newer_release_does_not_break_client_requests(
    tmp_path: Path,
) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            session = client.session
            config = cluster.config.to_dict()
            config["settings"]["times"]["of_tomorrow_s"] = 1.0
            session.learn([session.view.to_rows(), json.dumps(config)])
            await client.put("key", b"value")
            assert (await client.get("key")).value == b"value"
            with pytest.raises(ValueError, match="of_tomorrow_s"):
                _ = session.config

    run(scenario())


def test_session_looks_up_cluster_restarted_on_new_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All members have new addresses. A failed lookup is repeated after a pause."""
    monkeypatch.setattr(sessions, "FIND_S", 0.2)

    async def scenario() -> None:
        before, after = Loopback(tmp_path / "before"), Loopback(tmp_path / "after")
        after.config, after.secrets = before.config, before.secrets
        lookups: list[float] = []

        async def find() -> list[Address]:
            lookups.append(asyncio.get_running_loop().time())
            if len(lookups) == 1:
                raise OSError("nobody knows yet")
            return after.addresses

        async with before:
            known = set(before.addresses)
            session = Session(before.addresses, before.credentials, find=find)
            await session.open(5)
            client = AsyncClient(session)
            await client.put("key", b"before")
            assert not lookups
        async with after:
            assert not known & set(after.addresses)
            deadline = asyncio.get_running_loop().time() + 10
            while True:
                try:
                    await client.put("key", b"after")
                    break
                except DynamoError:
                    assert asyncio.get_running_loop().time() < deadline
                    await asyncio.sleep(0.05)
            assert len(lookups) >= 2
            assert min(b - a for a, b in pairwise(lookups)) >= 0.2
            await client.close()

    run(scenario())


@pytest.mark.parametrize("ending", ["kill_coordinator", "end_coordinator"])
@pytest.mark.parametrize("keeps_port", [True, False])
@pytest.mark.parametrize("call", ["put", "exact", "keys"])
def test_first_call_succeeds_once_the_only_coordinator_is_back(
    tmp_path, monkeypatch, keeps_port, call, ending
):
    async def scenario():
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put("key", b"value")
            if keeps_port:
                reopen = partial(loopback.open_coordinator, port=cluster.addresses[0][1])
                monkeypatch.setattr(loopback, "open_coordinator", reopen)
            for down_s in (0, 1, 2.3, 5.7):
                await getattr(cluster, ending)("c1")
                await asyncio.sleep(0.3)
                with pytest.raises(UnavailableError, match="nothing was applied"):
                    await client.put("refused", b"value")
                await asyncio.sleep(down_s)
                await cluster.start_coordinator("c1")
                await asyncio.sleep(0.01)
                if call == "keys":
                    assert [key async for key in client.keys("k")] == [b"key"]
                else:
                    await (client.exact if call == "exact" else client).put("key", b"again")

    run_virtually(scenario())


def test_cancelled_open_closes_a_connection_that_is_in_its_handshake() -> None:
    async def scenario() -> None:
        accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
        silent = await asyncio.start_server(lambda *pair: accepted.put_nowait(pair), "127.0.0.1")
        async with silent, asyncio.timeout(10):
            seeds, patient = [silent.sockets[0].getsockname()], Options(connect_s=60)
            session = Session(seeds, peer_credentials(bytes(32)), options=patient)
            opening = asyncio.create_task(session.open(60))
            reader, writer = await accepted.get()
            with closing(writer):
                await reader.readexactly(1)
                await asyncio.sleep(0.05)  # let the client start to wait for an answer
                opening.cancel()
                await reader.read()
                assert reader.at_eof()

    run(scenario())
