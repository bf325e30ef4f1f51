"""Tests of the loop in the head's pod, with a made-up store and an API server in memory."""

from types import SimpleNamespace
from unittest import mock

import pytest

from dynamo_ray.cluster.kubernetes import head, prepare, state
from dynamo_ray.cluster.kubernetes.head import _folder_for_gcs
from dynamo_ray.core.kubernetes import Image, Step, Values
from tests.cluster.kubernetes.api import Api

FIRST = Values(3, 3, 2, 2, "written", "50%", "off", "off", "first")
SECOND = FIRST._replace(durability="synced", digest="second")


class Store:
    """Three pods, and the steps that were `taken`. A step fails while there is a `problem`."""

    def __init__(self):
        self.api, self.taken, self.problem = Api(), [], ""
        self.is_running = self.is_healthy = self.has_disks = True
        prepare.prepare(self.api, "carts", FIRST, ())
        self.roll_out(FIRST)
        self.loop = head.Reconciler(self.api, "carts", self)
        self.loop._status = self.status
        self.settle()

    def roll_out(self, values):
        state.write(self.api, "carts", values=values)
        metadata = {"generation": 1, "annotations": {"dynamo-ray/values": values.digest}}
        counts = dict.fromkeys(("replicas", "updatedReplicas", "readyReplicas"), 3)
        status = counts | {"observedGeneration": 1}
        self.api["statefulsets", "carts"] = {"metadata": metadata, "status": status}

    def status(self):
        same = {"pid": 1, "weight": 1.0, "owned": 1024, "version": "", "state": "up"}
        nodes = [SimpleNamespace(name=f"n{at}", machine=f"carts-{at}", **same) for at in range(3)]
        status = SimpleNamespace(nodes=nodes, n=3, w=2, healthy=self.is_healthy)
        return status if self.is_running else None

    def has_file(self):
        return self.has_disks

    def take(self, step, names, values, with_data):
        self.taken.append((step, values.digest))
        self.is_running = self.has_disks = True
        return self.problem

    def settle(self):
        """Return the steps that the loop takes until it is done or waits."""
        self.taken.clear()
        for _ in range(5):
            if self.loop.take_step() in (Step.DONE, Step.WAIT):
                break
        return self.taken


@pytest.fixture
def store():
    return Store()


def test_settings_are_applied_once(store):
    assert store.settle() == []
    store.roll_out(SECOND)
    assert store.settle() == [(Step.APPLY_SETTINGS, "second")]


def test_store_on_new_disks_gets_all_settings_again(store):
    store.is_running = store.has_disks = False
    steps = [step for step, _ in store.settle()]
    assert steps == [Step.START, Step.SET_MEMORY, Step.APPLY_SETTINGS]


def test_half_applied_settings_are_undone_by_a_rollback_even_if_a_member_is_stopped(store):
    store.roll_out(SECOND)
    store.problem = "error: interrupted"
    store.loop.take_step()
    assert state.read(store.api, "carts").applied != "applying", "the hook would wait for ever"
    store.problem, store.is_healthy = "", False
    store.roll_out(FIRST)
    assert store.settle() == [(Step.APPLY_SETTINGS, "first")]


def test_no_member_restarts_if_the_hook_has_just_let_another_upgrade_pass(store):
    store.roll_out(SECOND)

    def status_after_the_hook():
        state.write(store.api, "carts", values=SECOND._replace(digest="third"))
        return store.status()

    store.loop._status = status_after_the_hook
    assert store.settle() == [] and state.read(store.api, "carts").applied != "applying"


def test_lost_report_is_written_again_before_there_are_values(store):
    store.api["configmaps", "carts-state"] = {}
    assert store.settle() == [] and len(state.read(store.api, "carts").report.pods) == 3


@pytest.mark.parametrize(
    ("changed", "step"),
    [(SECOND, Step.APPLY_SETTINGS), (FIRST._replace(node_memory="60%"), Step.SET_MEMORY)],
)
def test_step_in_which_the_pod_has_ended_is_taken_again_after_a_rollback(store, changed, step):
    store.roll_out(changed)
    with mock.patch.object(store, "take", side_effect=SystemExit), pytest.raises(SystemExit):
        store.loop.take_step()
    store.is_healthy = False
    store.roll_out(FIRST)
    assert store.settle() == [(step, "first")]


@pytest.mark.parametrize(
    ("earlier", "is_kept"),
    [
        ("gcs-2.61.0-3.14.8-17", True),
        ("gcs-2.61.0-3.14.8-16", True),
        ("gcs-2.61.0-3.14.8-18", True),
        ("gcs-2.61.0-3.14.8-15", False),
        ("gcs-2.61.0-3.14.8", False),  # of release 0.11
        ("gcs-2.60.0-3.14.8-17", False),
    ],
)
def test_head_keeps_rays_records_only_if_it_can_restart_their_members(
    tmp_path, monkeypatch, earlier, is_kept
):
    monkeypatch.setattr("dynamo_ray.cluster.kubernetes.head.DISK", tmp_path)
    (tmp_path / earlier).mkdir()
    (tmp_path / earlier / "tables").touch()
    folder = _folder_for_gcs(Image("2.61.0", "3.14.8", "0.12.0", 17))
    assert [*tmp_path.glob("*/tables")] == [folder / "tables"] * is_kept
