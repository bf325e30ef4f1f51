"""Tests that a session keeps working when its cluster is upgraded or restarts on new ports."""

from __future__ import annotations

import asyncio
import json
from itertools import pairwise
from pathlib import Path

import pytest

from dynamo_ray.client import session as sessions
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.session import Address, Session
from dynamo_ray.errors import DynamoError
from tests.server.loopback import Loopback
from tests.server.loopback import run_for_real as run


def test_cluster_settings_of_later_version_do_not_stop_requests(tmp_path: Path) -> None:

    async def story() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            session = client.session
            charter = cluster.charter.to_dict()
            charter["settings"]["times"]["of_tomorrow_s"] = 1.0
            session.learn([session.view.to_rows(), json.dumps(charter)])
            await client.put("key", b"value")
            assert (await client.get("key")).value == b"value"
            with pytest.raises(ValueError, match="of_tomorrow_s"):
                _ = session.charter

    run(story())


def test_session_looks_up_cluster_restarted_on_new_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All members have new addresses. A failed lookup is repeated after a pause."""
    monkeypatch.setattr(sessions, "FIND_S", 0.2)

    async def story() -> None:
        before, after = Loopback(tmp_path / "before"), Loopback(tmp_path / "after")
        after.charter, after.secrets = before.charter, before.secrets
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

    run(story())
