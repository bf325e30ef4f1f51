"""Scenarios in which one side of a transfer is lost, and the other has the only registers."""

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.acceptor_recovery import Recovery
from dynamo_ray.core.exact.ballots import initial_acceptor_ids
from dynamo_ray.core.exact.metadata import PartitionMeta, Watermark
from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.core.messages.paxos import RecoveredRegisters, TransferRegisters
from dynamo_ray.core.messages.repair import TransferCommitted
from dynamo_ray.sim.checkers.linearizable import NoResult
from tests.core.exact.stage import Stage, is_last_page


def holders(stage: Stage) -> list[int]:
    return [at for at, node in enumerate(stage.nodes) if b"k" in node.owner.registers.maps[0]]


def committed() -> Stage:
    """Return a cluster in which n1 has committed the transfer from n0, unknown to n0."""
    stage = Stage(1)
    stage.put(0, b"value")
    stage.holds = lambda source, target, message: isinstance(message, TransferCommitted)
    stage.move(0, to=1, by=0)
    while not stage.held:
        stage.go(10)
    return stage


def deleted_and_moved_on(monkeypatch) -> Stage:
    """Return a cluster in which n0 has missed a delete, and n2 has committed a transfer from n1."""
    monkeypatch.setattr(gc, "ID_RETENTION_MS", 1000)
    stage = committed()
    stage.release()
    stage.nodes[0].stop(0)
    stage.go(500)
    stage.do(1, Kind.DELETE)
    stage.go(4000)
    stage.holds = lambda source, target, message: isinstance(message, TransferCommitted)
    stage.move(0, to=2, by=1)
    stage.go_until_held()
    return stage


def test_old_owner_deletes_its_paxos_state_once_the_new_owner_is_an_acceptor() -> None:
    stage = committed()
    stage.release()
    stage.go(2000)
    assert holders(stage) == [1] and not stage.nodes[0].owner.acceptor.retained


@pytest.mark.parametrize("source_restarts", [False, True])
def test_paxos_state_is_recovered_from_the_old_owner_if_the_new_owner_dies_during_a_transfer(
    source_restarts: bool,
) -> None:
    stage = committed()
    stage.nodes[1].stop(0)
    stage.release()
    stage.go(2000)
    if source_restarts:
        stage.lose_power(0)
    stage.replace(1, 2)
    stage.go(5000)
    assert stage.get(2) == b"value"
    assert 0 not in holders(stage)


def test_transfer_target_that_lost_its_disk_gets_the_registers_again() -> None:
    stage = committed()
    stage.lose_disk(1)
    stage.release()
    stage.go(5000)
    assert stage.get(1) == b"value"
    assert holders(stage) == [1]


def test_paxos_state_is_recovered_from_the_new_owner_if_the_old_owner_dies_after_sending_it() -> (
    None
):
    stage = committed()
    stage.nodes[0].stop(0)
    stage.replace(0, 2)
    stage.go(5000)
    assert stage.get(2) == b"value"
    assert 1 not in holders(stage)


def test_recovery_waits_for_an_offline_former_owner_that_has_the_only_copy_of_the_paxos_state() -> (
    None
):
    stage = committed()
    stage.nodes[1].stop(0)
    stage.release()
    stage.go(2000)
    stage.nodes[0].stop(0)
    stage.replace(1, 2)
    stage.nodes[2].learn(stage.nodes[0].placement.view)
    stage.go(60_000)
    stage.nodes[0].start()
    stage.go(2000)
    assert stage.get(2) == b"value"


def test_paxos_recovery_stops_waiting_for_a_down_node_once_that_node_is_replaced() -> None:
    stage = Stage(1)
    stage.nodes[2].stop(0)
    stage.lose_disk(0)
    stage.go(2000)
    assert isinstance(stage.get(0), NoResult)
    stage.replace(2, 1, tells=[0])
    stage.go(2000)
    stage.put(0, b"new")
    assert stage.get(0) == b"new"


def test_stale_copy_left_by_a_partition_transfer_does_not_revive_a_deleted_key(monkeypatch) -> None:
    monkeypatch.setattr(gc, "ID_RETENTION_MS", 1000)
    stage = committed()
    stage.release()
    stage.nodes[0].stop(0)
    stage.go(500)
    stage.do(1, Kind.DELETE)
    stage.go(4000)
    assert holders(stage) == [0]
    stage.damage(1)
    stage.nodes[0].start()
    stage.go(3000)
    assert stage.get(1) is None


def test_paxos_recovery_uses_the_newer_state_if_two_former_owners_still_have_a_copy(
    monkeypatch,
) -> None:
    stage = deleted_and_moved_on(monkeypatch)
    stage.lose_disk(2)
    stage.release()
    stage.go(2000)
    stage.nodes[0].start()
    stage.go(5000)
    assert stage.get(2) is None


def test_replacement_node_does_not_recover_stale_values_left_by_an_unfinished_transfer() -> None:
    stage = Stage(1)
    stage.put(0, b"old")
    stage.holds = is_last_page
    stage.move(0, to=1, by=0)
    while not stage.held:
        stage.go(10)
    stage.nodes[1].stop(0)
    stage.go(1000)
    stage.do(0, Kind.DELETE)
    stage.nodes[0].stop(0)
    stage.nodes[1].start()
    stage.replace(0, 2)
    stage.go(5000)
    assert 1 in holders(stage) and stage.get(2) is None


def test_transfer_from_an_owner_without_votes_does_not_overwrite_the_only_copy() -> None:
    stage = committed()
    stage.lose_disk(1)
    stage.nodes[2].stop(0)  # delays the recovery
    stage.release()
    stage.move(0, to=0, by=1)
    stage.go(2000)
    stage.nodes[2].start()
    stage.go(5000)
    stage.caller.placement = stage.nodes[0].placement
    assert stage.get(0) == b"value"


def test_late_reply_about_an_earlier_transfer_does_not_delete_the_copy_of_a_later_one() -> None:
    stage = committed()
    stage.release()
    stage.holds = lambda source, target, message: isinstance(message, RecoveredRegisters)
    stage.go_until_held()
    late = stage.held.pop()
    stage.move(0, to=0, by=1)
    stage.nodes[1].look_after_slots()
    stage.go(20)
    owner = int(stage.nodes[1].placement.ring.slots[0][4:])
    stage.caller.placement = stage.nodes[owner].placement
    assert stage.put(owner, b"later") is Outcome.DONE
    stage.holds = lambda source, target, message: isinstance(message, TransferCommitted)
    stage.move(0, to=2, by=0)
    stage.nodes[0].look_after_slots()
    stage.go(20)
    stage.lose_disk(2)
    stage.only(0, 1)
    stage.release()
    stage.held.append(late)
    stage.release()
    stage.only()
    stage.go(5000)
    stage.caller.placement = stage.nodes[0].placement
    assert stage.get(int(stage.caller.placement.ring.slots[0][4:])) == b"later"


def test_outdated_copy_of_the_recovering_node_does_not_revive_a_deleted_key(monkeypatch) -> None:
    stage = deleted_and_moved_on(monkeypatch)
    stage.nodes[2].stop(0)
    stage.release()
    stage.nodes[0].start()
    stage.replace(2, 0)
    stage.go(5000)
    assert stage.get(0) is None


def test_votes_that_are_transferred_again_after_damage_stay_valid_if_the_log_fails() -> None:
    stage = committed()
    stage.damage(1)
    stage.held.clear()
    stage.go_until_held()
    stage.slow_disks = {1}
    stage.release()
    stage.fail_log(1)
    stage.go(3000)
    assert stage.nodes[1].owner.acceptor.voting[0] == initial_acceptor_ids(1)


def test_partition_moves_back_from_an_owner_whose_disk_is_full() -> None:
    stage = committed()
    stage.nodes[1].is_log_shut, stage.nodes[1].left = True, []
    stage.release()
    stage.go(1000)
    stage.move(0, to=0, by=1)
    stage.go(5000)
    stage.caller.placement = stage.nodes[0].placement
    assert stage.get(0) == b"value"


@pytest.mark.parametrize(
    ("copies", "removed_below"),
    [
        pytest.param([(b"2", True)], b"2", id="complete and ahead"),
        pytest.param([(b"1", True)], b"", id="not ahead"),
        pytest.param([(b"2", False)], b"", id="incomplete"),
        pytest.param([(b"2", True), (b"3", False)], b"", id="skipped as outdated"),
    ],
)
def test_only_a_merged_complete_and_newer_copy_shows_which_keys_were_deleted(copies, removed_below):
    ids = initial_acceptor_ids(1)
    recovery = Recovery(ids, 0)
    for promised, is_complete in copies:
        meta = PartitionMeta(ids, b"voting" if is_complete else b"", Watermark(promised))
        page = RecoveredRegisters([], [], meta.to_bytes(), b"", True)
        recovery.retained.append((promised, b"", page))
    assert recovery.add_current_copies(Watermark(b"1")) == removed_below


@pytest.mark.parametrize("is_in_retained", [True, False])
def test_recovering_node_keeps_its_write_that_a_copy_cannot_show_to_be_deleted(
    is_in_retained,
) -> None:
    """The copy has an older value of the key, or lacks it but has removed only older tombstones."""
    stage = Stage(1)
    stage.put(0, b"older")
    owner = stage.nodes[0].owner
    older = owner.registers.maps[0][b"k"]
    stage.put(0, b"value")
    promised, accepted, _ = owner.acceptor.register(0, b"k")
    meta = owner.acceptor.meta(0)
    retained = meta._replace(watermark=Watermark(promised if is_in_retained else accepted))
    rows = ([b"k"], [older]) if is_in_retained else ([], [])
    recovery = owner._recovery._recoveries[0] = Recovery(meta.acceptor_ids, 0)
    recovery.retained.append(
        (b"other", b"", RecoveredRegisters(*rows, retained.to_bytes(), b"", True))
    )
    owner._recovery._recover_with_loss(0, recovery, 0)
    assert owner.acceptor.register(0, b"k").content.endswith(b"value")


def test_damaged_votes_stay_invalid_if_the_first_page_of_a_transfer_is_rolled_back() -> None:
    stage = Stage(1)
    stage.put(0, b"value")
    owner = stage.nodes[0].owner
    owner.acceptor.stop_voting([0])
    owner.on_transfer_registers(print, TransferRegisters(0, b"token", True, [], [], b""), 0, 1)
    owner.on_failed(cut_back=True)
    assert not owner.acceptor.meta(0).voting_as
