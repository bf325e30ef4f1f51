"""Tests of a node's first votes on exact keys while its VOTED file cannot be written."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import UnavailableError
from dynamo_ray.server.node.exact_keys import ExactKeyDriver
from dynamo_ray.server.node.register_store import RegisterStore
from dynamo_ray.storage.errors import WriteFailedError
from tests.support.loopback import Gate, Loopback, run, until

ALONE = replace(Settings(), n=1, r=1, w=1, partitions=8)


async def retried(operation):
    """Retry the operation until it stops raising UnavailableError, and return its result."""
    async with asyncio.timeout(30):
        while True:
            try:
                return await operation()
            except UnavailableError:
                await asyncio.sleep(0.1)


class FullDisk:
    """Controls writes of the VOTED file, which wait for `gate` and fail `failures` times."""

    def __init__(self):
        self.failures, self.gate = 0, Gate()


@pytest.fixture
def disk(monkeypatch):
    begin, disk = RegisterStore.begin, FullDisk()

    def note(self):
        disk.gate.wait()
        if disk.failures:
            disk.failures -= 1
            raise WriteFailedError("VOTED", 0, "No space left on device")
        begin(self)

    monkeypatch.setattr(RegisterStore, "begin", note)
    return disk


def test_node_whose_disk_was_full_at_its_first_paxos_vote_votes_once_there_is_space(
    tmp_path, disk
) -> None:
    async def scenario() -> None:
        disk.failures = 3
        async with Loopback(tmp_path, nodes=1, settings=ALONE) as cluster:
            client = await cluster.connect(timeout_s=2)
            assert await retried(lambda: client.exact.add("n")) == 1
            assert not disk.failures

    run(scenario())


class Registers:
    maps = ({},)

    is_new = True

    def __init__(self):
        self.logged, self.disk_has_room = [], asyncio.Event()

    def persist(self, records):
        self.logged += records

    async def begin_queued(self):
        await self.disk_has_room.wait()
        return True


def driver_of(registers, confirmed) -> ExactKeyDriver:
    storage = SimpleNamespace(had_view=True)
    server = SimpleNamespace(storage=storage, view=None, spawn=asyncio.ensure_future)
    server.node = SimpleNamespace(on_votes_synced=confirmed.append)
    server.save_view = lambda view: asyncio.sleep(0, True)
    server.perform = lambda effects: None
    server.time = SimpleNamespace()
    return ExactKeyDriver(server, server, registers)


@pytest.mark.extended
def test_paxos_vote_is_logged_only_after_a_file_records_that_the_node_has_begun_voting() -> None:
    """If the VOTED file cannot be written, the vote is refused and must not be in the log."""
    founded, vote, learned = (
        PersistVotes(position, [0], [key], [b"state"], 5)
        for position, key in enumerate((META_KEY, b"key", META_KEY), start=1)
    )

    async def scenario() -> None:
        registers, confirmed = Registers(), []
        driver = driver_of(registers, confirmed)
        for record in (founded, vote, learned):
            driver.persist(record)
        registers.on_synced(1)
        await asyncio.sleep(0.05)
        assert registers.logged == [founded] and not confirmed
        registers.disk_has_room.set()
        await until(lambda: confirmed)
        assert registers.logged == [founded, vote, learned] and confirmed == [1]

    asyncio.run(scenario())


@pytest.mark.extended
def test_node_records_on_disk_that_it_is_an_acceptor_before_logging_transferred_paxos_state() -> (
    None
):
    async def scenario() -> None:
        registers, received = Registers(), PersistVotes(1, [0], [b"key"], [b"state"], 5)
        driver_of(registers, []).persist(received)
        await asyncio.sleep(0.05)
        assert not registers.logged
        registers.disk_has_room.set()
        await until(lambda: registers.logged)
        assert registers.logged == [received]

    asyncio.run(scenario())
