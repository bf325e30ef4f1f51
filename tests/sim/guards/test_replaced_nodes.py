"""Stories in which a replaced node still runs, with values whose tombstones have been removed.

It may answer reads on its side of a split, but nothing that it holds may return to the cluster
(rule joint-removal). Each story also runs without the safeguard that it needs.
"""

import asyncio
from contextlib import contextmanager, suppress
from itertools import count
from unittest import mock

import pytest

from dynamo_ray import CONCURRENT
from dynamo_ray.admin.node_connections import RECONNECT_S, NodeConnections
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.client.arguments import put_row
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.rewriting import RewriteReader
from dynamo_ray.core.coordination import minting
from dynamo_ray.core.coordination.get import Get
from dynamo_ray.core.coordination.operation import Operation
from dynamo_ray.core.handoff.contact import Contact
from dynamo_ray.core.membership.detector import FailureDetector
from dynamo_ray.core.node.write_admission import READ_ONLY, WriteAdmission
from dynamo_ray.core.tombstones.backed_up import BackedUp
from dynamo_ray.errors import UnavailableError
from dynamo_ray.server.gossip_driver import GossipDriver
from dynamo_ray.sim.faults.nemesis import inject
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.wire.keys import client_credentials, client_token
from tests.sim.old_disks import KEY, story

pytestmark = pytest.mark.extended


class Split:
    """A cluster with two coordinators. `user` reaches only `near`, and `program` both."""

    def __init__(self, told, is_embedded):
        self.cluster, self.world, self.wait = told.cluster, told.world, told.wait
        self.network, self.nodes = told.cluster.network, told.nodes
        self.near, self.far = self.cluster.coordinators
        self.user, self.program = Worker(self.cluster, "user"), Worker(self.cluster, "program")
        self.program.is_embedded = is_embedded
        for worker in self.user, self.program:
            self.world.call(worker.process, worker.connect())
        self.cut([self.user], [self.far])
        self.wait(1)

    def start(self, worker, act):
        async def run():
            return await act(worker.client)

        return self.world.start(worker.process, run())

    def call(self, worker, act):
        task = self.start(worker, act)
        assert self.world.run(60, task.done)
        return task.result()

    def cut(self, side, others):
        for one, other in ((x.name, y.name) for x in side for y in others):
            self.network.cut(one, other)
            self.network.cut(other, one)

    def heal(self, side, others):
        for one, other in ((x.name, y.name) for x in side for y in others):
            self.network.heal(one, other)
            self.network.heal(other, one)

    def replace(self, old, *beside):
        """Cut off `old` together with the hosts `beside` it, and replace it."""
        self.others = [x for x in (*self.nodes, *self.cluster.newcomers) if x is not old]
        self.cut([old, *beside], [*self.others, self.near, self.user])
        self.wait(1)
        inject(self.cluster, Fault("oust", old.name))
        self.wait(2)

    def holders(self):
        return [one.name for one in self.others if KEY in one.replica.maps[0]]

    def delete_for_good(self):
        found = self.call(self.user, lambda client: client.get(KEY))
        self.call(self.user, lambda client: client._delete_unchecked(KEY, found.context))
        if not self.cluster.run(60, lambda: not self.holders()):
            raise TimeoutError("the tombstone was not removed")

    def leave_a_hint(self):
        """Put the key while an owner is down. Return the stand-in, which keeps its hint."""
        absent, stand_in = self.nodes[2:]
        absent.stop()
        self.wait(1)
        self.call(self.user, lambda client: client.put(KEY, b"deleted"))
        self.wait(0.1)
        self.cut([stand_in], [absent])
        absent.start()
        return stand_in

    def final_values(self):
        self.network.heal_all()
        self.wait(3)
        return self.call(self.user, lambda client: client.get(KEY, r=3, strict=True)).values


@contextmanager
def split(is_embedded=False, **changes):
    plan = {"coordinators": 2, "newcomers": 1, "native": True, "inline_serving": True}
    plan |= {"heartbeat_s": 0.25, "suspect_s": 0.6, "tick_s": 0.2, "sync_s": 1.0}  # cheap waits
    with story(**plan | changes) as told:
        yield Split(told, is_embedded)


def reconnect_without_gossip(s, owner=0):
    """Reconnect the far side to one owner, and return a patch that stops view exchanges."""
    # A coordinator exchanges views with only a few nodes at a time, so one may have to wait.
    far = s.program if s.program.is_embedded else s.far
    s.network.reset(far.name)
    s.heal([far], [s.nodes[owner]])
    return mock.patch.object(GossipDriver, "exchange", return_value=None)


@contextmanager
def reconnect_late(s):
    """Do the same to a coordinator that knows of no long silence, as if it had just started."""
    with reconnect_without_gossip(s), pytest.MonkeyPatch.context() as patch:
        no_silence_is_long(patch)
        yield


def heal_during(s, act):
    """Run `act` at the far coordinator, which hears the replaced node first and then the others."""
    with reconnect_late(s):
        s.wait(3)
        s.network.cut(s.nodes[0].name, s.far.name)
        task = s.start(s.program, act)
        s.wait(0.004)
    s.heal([s.far], s.others)
    assert s.world.run(60, task.done)
    task.exception()


KEPT = {"link_quality": LinkQuality(delay_us=100, tail_us=50, kept_by_cut=1.0)}


def read_repair_copies_nothing_from_a_replaced_owner(native=True):
    with split(native=native, inline_serving=native, **KEPT) as s:
        s.call(s.user, lambda client: client.put(KEY, b"deleted"))
        s.replace(s.nodes[2], s.far, s.program)
        s.delete_for_good()
        assert s.call(s.program, lambda client: client.get(KEY, r=1)).found
        heal_during(s, lambda client: client.get(KEY, r=1))
        assert s.final_values() == ()


def read_repair_in_python_copies_nothing_from_a_replaced_owner():
    read_repair_copies_nothing_from_a_replaced_owner(native=False)


def read_repair_copies_nothing_from_a_replaced_stand_in():
    with split(nodes=4) as s:
        s.replace(s.leave_a_hint(), s.far, s.program)
        s.delete_for_good()
        with reconnect_late(s):
            s.wait(3)
            assert s.call(s.program, lambda client: client.get(KEY)).degraded
            s.wait(1)
        assert s.final_values() == ()


def resent_put_brings_no_siblings_from_a_replaced_owner():
    with split(**KEPT) as s:
        s.call(s.user, lambda client: client.put(KEY, b"deleted"))
        old = s.nodes[2]
        s.replace(old, s.far, s.program)
        s.delete_for_good()
        row = put_row(KEY, b"new", CONCURRENT, None)

        def put(client):
            return client._write(row, client.with_options(w=1)._put_options.again())

        s.call(s.program, put)
        # The coordinator takes the first owner for slow, and so asks the replaced one again.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(minting, "minters", lambda *_: iter([old.id]))
            heal_during(s, put)
        assert b"deleted" not in s.final_values()


def update_builds_on_no_value_of_a_replaced_stand_in(is_embedded=False):
    with split(is_embedded, nodes=4) as s:
        s.replace(s.leave_a_hint(), s.far, s.program)
        s.delete_for_good()
        with reconnect_without_gossip(s):
            s.wait(3)
            with suppress(UnavailableError):
                s.call(s.program, lambda x: x.update(KEY, lambda old: old and old + b"!"))
            s.wait(1)
        assert s.final_values() == ()


def coordinating_client_builds_on_no_value_of_a_replaced_stand_in():
    update_builds_on_no_value_of_a_replaced_stand_in(is_embedded=True)


def resent_put_brings_no_siblings_from_a_replaced_stand_in():
    with split(nodes=4, **KEPT) as s:
        old = s.leave_a_hint()
        s.replace(old, s.far, s.program)
        s.delete_for_good()
        row = put_row(KEY, b"new", CONCURRENT, None)

        def put(client):
            return client._write(row, client.with_options(w=1)._put_options.again())

        s.call(s.program, put)
        with mock.patch.object(minting, "minters", side_effect=lambda *_: iter([old.id])):
            with reconnect_without_gossip(s, owner=1):
                s.wait(3)
                s.call(s.program, put)
                s.wait(0.5)
        assert b"deleted" not in s.final_values()


def hint_of_a_node_that_knows_of_its_replacement_is_not_delivered():
    plan = {"nodes": 4, "native": False, "inline_serving": False}
    with split(**plan) as s, pytest.MonkeyPatch.context() as patch:
        # The owner has no room for hints until the tombstone has left.
        patch.setattr(
            WriteAdmission, "merge_refusal", lambda _, x: READ_ONLY if is_hint(x) else None
        )
        stand_in = s.leave_a_hint()
        s.network.heal_all()
        s.wait(2)
        s.others = [*s.nodes[:3], *s.cluster.newcomers]
        patch.setattr(stand_in, "stop", lambda: None)  # nobody ends its process
        inject(s.cluster, Fault("oust", stand_in.name))
        s.wait(2)
        s.delete_for_good()
        patch.undo()
        assert s.final_values() == ()


def is_hint(message):
    return getattr(message, "durable", False) and message.keys


def hint_of_a_suspended_node_is_not_delivered():
    with split(nodes=4, **KEPT) as s:
        absent, stand_in = s.nodes[2:]
        s.cut([s.near], [absent])
        s.wait(1)
        s.start(s.user, lambda client: client.put(KEY, b"deleted"))
        assert s.world.run(1, lambda: len(stand_in.replica.hints) > 0)
        resume = inject(s.cluster, Fault("pause", stand_in.name))
        s.heal([s.near], [absent])
        s.others = [*s.nodes[:3], *s.cluster.newcomers]
        inject(s.cluster, Fault("oust", stand_in.name))
        s.wait(2)
        s.delete_for_good()
        resume()
        assert s.final_values() == ()


def scan_takes_nothing_from_a_replaced_stand_in():
    with split(nodes=4) as s:
        s.replace(s.leave_a_hint(), s.far, s.program)
        s.delete_for_good()
        credentials = client_credentials(client_token(s.cluster.secret))

        async def back_up(client):
            async with open_reader(client.session, credentials, is_backup=True) as reader:
                s.heal([s.program], s.others)
                await asyncio.sleep(RECONNECT_S)
                return [key async for rows in reader.states(0) for key in rows.keys]

        assert s.call(s.program, back_up) == []


@contextmanager
def first_reads_at_the_replaced_node(s):
    """Send the program's next three gets to the far coordinator, and all else to the near one."""
    s.cut([s.program], [s.near])
    s.wait(1)
    seen = {r: s.call(s.program, lambda client, r=r: client.get(KEY, r=r)) for r in (1, 2)}
    assert seen[1].found and not seen[1].degraded and seen[2].found and seen[2].degraded
    s.heal([s.program], [s.near])
    s.cut([s.program], [s.far])
    s.wait(2)
    get, gets = AsyncClient.get, count()

    async def get_far(client, key, r=None, **options):
        if next(gets) < 3:
            return seen[r or client._get_options.request.quorum or 2]
        return await get(client, key, r=r, **options)

    with mock.patch.object(AsyncClient, "get", get_far):
        yield


def removed_items_stay_removed(change, r=None, ttl_s=None):
    with split() as s:
        s.call(s.user, lambda client: client.shared_set(KEY, ttl_s=ttl_s).update(["ada", "bob"]))
        s.replace(s.nodes[2], s.far)
        s.delete_for_good()
        with first_reads_at_the_replaced_node(s):
            s.call(s.program, lambda x: change(x.with_options(r=r).shared_set(KEY, ttl_s=ttl_s)))
        assert "ada" not in s.call(s.user, lambda client: client.shared_set(KEY).read())


def removal_writes_back_no_items():
    removed_items_stay_removed(lambda items: items.discard("bob"))


def removal_with_r_1_writes_back_no_items():
    removed_items_stay_removed(lambda items: items.discard("bob"), r=1)


def renewal_writes_back_no_items():
    removed_items_stay_removed(lambda items: items.add("eve"), ttl_s=3600)


def update_builds_on_no_deleted_value():
    with split() as s:
        s.call(s.user, lambda client: client.put(KEY, b"deleted"))
        s.replace(s.nodes[2], s.far)
        s.delete_for_good()
        with first_reads_at_the_replaced_node(s):
            s.call(s.program, lambda client: client.update(KEY, lambda old: old and old + b"!"))
        assert not s.call(s.user, lambda client: client.get(KEY))


def coordinating_client_writes_back_no_items():
    with split(is_embedded=True) as s:
        s.call(s.user, lambda client: client.shared_set(KEY).update(["ada", "bob"]))
        s.replace(s.nodes[2], s.far, s.program)
        s.delete_for_good()
        get = AsyncClient.get

        async def get_and_heal(*args, **options):
            found = await get(*args, **options)
            s.network.heal_all()
            await asyncio.sleep(3)
            return found

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(AsyncClient, "get", get_and_heal)
            s.call(s.program, lambda client: client.shared_set(KEY).discard("bob"))
        assert not s.call(s.user, lambda client: client.shared_set(KEY).read())


def backup_that_only_a_replaced_node_knew_of_keeps_its_tombstones(is_replaced=True):
    with split(grace_s=1000.0, purge_s=1.0) as s:
        first, lost, third = s.nodes
        s.cut([third], [first, lost, s.near])
        s.call(s.user, lambda client: client.put(KEY, b"deleted"))
        s.cut([first], [lost, s.program])
        credentials = client_credentials(client_token(s.cluster.secret))

        async def back_up(client):
            async with open_reader(client.session, credentials, is_backup=True) as reader:
                return [key async for rows in reader.states(0) for key in rows.keys]

        assert s.call(s.program, back_up) == [KEY]
        if is_replaced:
            inject(s.cluster, Fault("replace", lost.name))
        else:
            lost.stop()
            lost.damage("wipe", "")
            lost.start()
        s.network.heal_all()
        s.others = [first, third]
        s.wait(3)
        s.call(s.user, lambda client: client.put(b"later", b""))
        s.call(s.user, lambda client: client.delete_many([KEY, b"later"]))
        if not s.cluster.run(60, lambda: b"later" not in first.replica.maps[0]):
            raise TimeoutError("a key that is in no backup did not leave")
        assert s.holders()


def backup_that_only_a_lost_disk_knew_of_keeps_its_tombstones():
    backup_that_only_a_replaced_node_knew_of_keeps_its_tombstones(is_replaced=False)


def record_is_not_widened(patch):
    patch.setattr(BackedUp, "widen", lambda *_: None)


def rerouting_everything(patch):
    patch.setattr(Operation, "_may_reroute", lambda *_: True)


def stand_ins_count_as_owners(patch):
    patch.setattr(Get, "_of_owners", lambda get: list(get._answers.values()))


def any_read_is_written_back(patch):
    patch.setattr(RewriteReader, "read", lambda reader: reader._get())


def any_write_is_proof(patch):
    async def read(reader):
        await reader._get()
        await reader._write_nothing()
        return await reader._get()

    patch.setattr(RewriteReader, "read", read)


def one_owner_is_enough(patch):
    async def read_once(reader):
        found = await reader._get()
        return found, found.degraded

    patch.setattr(RewriteReader, "_read_once", read_once)


def no_silence_is_long(patch):
    patch.setattr(FailureDetector, "is_long_silent", lambda *_: False)


def removal_is_ignored(patch):
    patch.setattr(Contact, "on_view", lambda *_: None)


def scan_keeps_its_nodes(patch):
    patch.setattr(Reader, "_has_removed", lambda *_: False)


def late_nodes_are_not_asked(patch):
    never = property(lambda _: False, lambda *_: None)
    patch.setattr(NodeConnections, "_has_discovered", never, raising=False)


MUTATIONS = (
    (read_repair_copies_nothing_from_a_replaced_owner, rerouting_everything),
    (read_repair_in_python_copies_nothing_from_a_replaced_owner, rerouting_everything),
    (read_repair_copies_nothing_from_a_replaced_stand_in, stand_ins_count_as_owners),
    (resent_put_brings_no_siblings_from_a_replaced_owner, rerouting_everything),
    (resent_put_brings_no_siblings_from_a_replaced_stand_in, no_silence_is_long),
    (update_builds_on_no_value_of_a_replaced_stand_in, no_silence_is_long),
    (coordinating_client_builds_on_no_value_of_a_replaced_stand_in, no_silence_is_long),
    (hint_of_a_node_that_knows_of_its_replacement_is_not_delivered, removal_is_ignored),
    (hint_of_a_suspended_node_is_not_delivered, removal_is_ignored),
    (scan_takes_nothing_from_a_replaced_stand_in, scan_keeps_its_nodes),
    (scan_takes_nothing_from_a_replaced_stand_in, late_nodes_are_not_asked),
    (backup_that_only_a_replaced_node_knew_of_keeps_its_tombstones, record_is_not_widened),
    (backup_that_only_a_lost_disk_knew_of_keeps_its_tombstones, record_is_not_widened),
    (removal_writes_back_no_items, any_read_is_written_back),
    (removal_writes_back_no_items, any_write_is_proof),
    (removal_with_r_1_writes_back_no_items, one_owner_is_enough),
    (renewal_writes_back_no_items, any_read_is_written_back),
    (update_builds_on_no_deleted_value, any_read_is_written_back),
    (coordinating_client_writes_back_no_items, any_read_is_written_back),
)


@pytest.mark.parametrize("told", dict.fromkeys(told for told, _ in MUTATIONS))
def test_nothing_that_a_replaced_node_holds_is_written_back(told):
    told()


@pytest.mark.parametrize(("told", "mutate"), MUTATIONS)
def test_story_fails_without_its_safeguard(told, mutate, monkeypatch):
    mutate(monkeypatch)
    with pytest.raises(AssertionError):
        told()


@pytest.mark.parametrize("r", [1, 2])
def test_last_owner_that_is_up_still_serves_updates_and_changes(r):
    with split(nodes=4, r=r) as s:
        s.call(s.user, lambda client: client.put(b"plain", b"1"))
        s.call(s.user, lambda client: client.shared_set(KEY, ttl_s=8).update(["ada", "bob"]))
        for node in s.nodes[:2]:
            node.stop()
        s.wait(5)
        s.call(s.user, lambda client: client.update(b"plain", lambda old: old + b"2"))
        s.call(s.user, lambda client: client.shared_set(KEY, ttl_s=8).discard("bob"))
        s.wait(5)
        assert s.call(s.user, lambda client: client.get(b"plain")).values == (b"12",)
        assert s.call(s.user, lambda client: client.shared_set(KEY).read()) == {"ada"}


@pytest.mark.parametrize("is_long", [False, True])
def test_only_a_long_silence_makes_a_coordinator_wait_for_gossip(is_long):
    with split(timeout_max_s=10.0) as s:
        s.cut([s.near], s.nodes[:1])
        s.wait(15 if is_long else 3)
        s.network.reset(s.near.name)
        s.heal([s.near], s.nodes[:1])

        def put():
            task = s.start(s.user, lambda client: client.put(KEY, b"", w=3, strict=True))
            assert s.world.run(60, task.done)
            return task.exception() is None

        def fail(gossip, node):
            asyncio.get_running_loop().call_soon(gossip._on_exchanged, node, None)

        with mock.patch.object(GossipDriver, "on_tick"):
            with mock.patch.object(GossipDriver, "exchange", fail):
                s.wait(3)
                assert put() != is_long
            s.wait(1)
            assert put()


@contextmanager
def last_owner(**changes):
    """Put the key and stop two of its owners. Yield the story and the limit on siblings."""
    with split(nodes=4, **changes) as s:
        s.call(s.user, lambda client: client.put(KEY, b"1"))
        s.wait(0.5)
        for node in s.nodes[:2]:
            node.stop()
        s.wait(2)
        yield s, s.cluster.config.settings.limits.siblings


@pytest.mark.parametrize("native", [True, False], ids=["C", "Python"])
def test_degraded_updates_that_write_nothing_do_not_fill_the_key(native):
    async def fail_often(client, times):
        for _ in range(times):
            with pytest.raises(ZeroDivisionError):
                await client.update(KEY, lambda _: 1 / 0)

    with last_owner(native=native, inline_serving=native) as (s, limit):
        s.call(s.user, lambda client: fail_often(client, limit + 1))
        s.call(s.user, lambda client: client.update(KEY, lambda old: old + b"2"))
        assert s.call(s.user, lambda client: client.get(KEY)).values == (b"12",)


def test_degraded_update_of_a_full_key_names_the_limit():
    async def fill(client, times):
        for _ in range(times):
            await client.put(KEY, b"1", CONCURRENT)

    with last_owner() as (s, limit):
        s.call(s.user, lambda client: fill(client, limit - 1))
        with pytest.raises(UnavailableError, match=r"limits\.siblings"):
            s.call(s.user, lambda client: client.update(KEY, lambda old: old))
