"""Tests of the head's pod and the health pod, with a made-up store and an API server in memory."""

from unittest import mock

import pytest

from dynamo_ray.admin.status import NodeStatus, Status
from dynamo_ray.cluster.kubernetes import head, health, prepare, state
from dynamo_ray.cluster.kubernetes.head import _folder_for_gcs
from dynamo_ray.core.kubernetes import Image, Step, Values
from tests.cluster.kubernetes.api import Api

FIRST = Values(3, 3, 2, 2, "written", "50%", "off", "off", "first")
SECOND = FIRST._replace(durability="synced", digest="second")


class Store:
    """Three pods, and the steps that were `taken`. A step fails while there is a `problem`."""

    def __init__(self):
        self.api, self.taken, self.problem = Api(), [], ""
        self.memory = {}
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
        status = counts | {"observedGeneration": 1, "updateRevision": "first"}
        self.counts = status
        content = {"metadata": metadata, "spec": {"replicas": 3}, "status": status}
        self.api["statefulsets", "carts"] = content

    def change_template(self):
        for at in range(3):
            self.create_pod(f"carts-{at}")
        self.counts |= {"updateRevision": "second", "updatedReplicas": 0}

    def create_pod(self, name):
        revision = self.counts["updateRevision"]
        metadata = {"uid": f"{name} {revision}", "labels": {"controller-revision-hash": revision}}
        status = {"conditions": [{"type": "Ready", "status": "True"}]}
        self.api["pods", name] = {"metadata": metadata, "status": status}

    def ending(self):
        pods = {name: one for (kind, name), one in self.api.items() if kind == "pods"}
        return [name for name, one in pods.items() if "deletionTimestamp" in one["metadata"]]

    def status(self):
        nodes = [
            NodeStatus(f"n{at}", "up", pid=1, owned=1024, machine=f"carts-{at}", memory=self.memory)
            for at in range(3)
        ]
        moving = int(not self.is_healthy)
        status = Status("carts", "", 3, 2, 2, 1024, "written", nodes, [], moving=moving)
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


def test_pods_are_replaced_in_turn_and_only_then_do_the_settings_change(store):
    store.roll_out(SECOND)
    store.change_template()
    for pod in "carts-2", "carts-1", "carts-0":
        assert store.settle() == [] and store.ending() == [pod]
        store.create_pod(pod)
        store.is_healthy = False
        assert store.settle() == [] and store.ending() == []
        store.is_healthy = True
    store.counts["updatedReplicas"] = 3
    assert store.settle() == [(Step.APPLY_SETTINGS, "second")]


def test_one_healthy_round_replaces_no_pod(store):
    store.change_template()
    for store.is_healthy in True, False, True, False:
        store.loop.take_step()
    assert store.ending() == []
    assert "still being moved" in store.loop._problem


def test_no_pod_is_replaced_before_kubernetes_has_seen_the_new_template(store):
    store.change_template()
    store.api["statefulsets", "carts"]["metadata"]["generation"] = 2
    store.settle()
    assert store.ending() == []


def test_pods_that_cannot_start_are_replaced_although_no_member_answers(store):
    store.change_template()
    store.api["pods", "carts-1"]["status"] = {}
    store.is_running = False
    store.loop.take_step(), store.loop.take_step()
    assert store.ending() == ["carts-1"]


def test_head_counts_for_how_long_a_node_has_been_down(store, monkeypatch):
    store.change_template()
    status = store.status()
    status.nodes[:2] = [NodeStatus(f"n{at}", "down", machine=f"carts-{at}") for at in range(2)]
    status.coordinators.append({"name": "c1", "state": "up", "suspected": {"n0": 1, "n1": 1}})
    store.loop._status = lambda: status
    for now, ending in (0, []), (59, []), (60, []), (62, ["carts-1"]):
        monkeypatch.setattr(head, "time", mock.Mock(monotonic=lambda now=now: now))
        store.loop.take_step()
        assert store.ending() == ending


def test_memory_limit_that_would_stop_writes_waits_and_holds_up_no_new_node(store):
    store.memory = {"used": 900 * 2**20, "bound": 2**32, "machine": 2**33}
    store.roll_out(FIRST._replace(node_memory="10%"))
    assert store.settle() == [] and "leaves no room" in store.loop._problem
    assert state.read(store.api, "carts").report.used_mib == 896
    store.roll_out(FIRST._replace(node_memory="10%", replicas=4))
    assert store.settle()[0] == (Step.ADD_NODE, "first")


def fail_after_the_hook(store, values):
    state.write(store.api, "carts", values=values)
    assert store.settle() == store.settle() == [] and "helm rollback" in store.loop._problem


def change_settings(store):
    store.problem = "error: refused"
    store.roll_out(SECOND._replace(digest="first"))
    store.settle()


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda store: None, ""),
        (lambda store: setattr(store, "is_healthy", False), "still being moved"),
        (lambda store: store.change_template(), "up to date"),
        (lambda store: store.roll_out(SECOND), "up to date"),
        (change_settings, "yet to apply"),
        (lambda store: fail_after_the_hook(store, FIRST._replace(digest="second")), ""),
        (lambda store: fail_after_the_hook(store, SECOND), ""),
        (lambda store: store.counts.update(readyReplicas=2), "are ready"),
        (lambda store: store.api.pop(("statefulsets", "carts")), "up to date"),
    ],
)
def test_health_pod_allows_an_eviction_only_if_the_store_is_healthy_and_up_to_date(
    store, monkeypatch, change, named
):
    monkeypatch.setenv("DYNAMO_RAY_TOKEN", "token")
    monkeypatch.setattr(health, "status_and_token", lambda _: (store.status(), "token"))
    store.settle()  # which reports the end of the last round
    change(store)
    problem = health.problem_of_pods(store.api, "carts", "carts:7400", "first")
    assert named in problem and bool(named) == bool(problem)


def test_health_pod_is_ready_after_two_good_rounds_and_not_after_one_bad(tmp_path, monkeypatch):
    rounds, ready = iter(["", "", "n1 is down", "", ""]), []
    monkeypatch.setattr(health, "READY", tmp_path / "ready")
    monkeypatch.setattr(health, "Api", lambda retries: None)
    monkeypatch.setattr(health, "problem_of_pods", lambda *_: next(rounds))
    monkeypatch.setattr(health.time, "sleep", lambda _: ready.append(health.READY.exists()))
    health.READY.touch()  # by an earlier container
    with pytest.raises(StopIteration):
        health.main("carts", "carts:7400", "first")
    assert ready == [False, True, False, False, True]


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
