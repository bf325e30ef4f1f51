"""Tests that keepers and commands which act at once, or late, do no harm. Ray is a fake."""

import sys
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cli.cluster import stop
from dynamo_ray import ClusterNotFoundError
from dynamo_ray.actors import fleet
from dynamo_ray.actors.keeper import memory_kills, roster
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.cluster.finding import running
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.cluster_state import InRay
from dynamo_ray.core.keeper.restarts import pause_s
from dynamo_ray.core.membership.membership import View
from dynamo_ray.profiles import restarts
from dynamo_ray.profiles.files import Profile
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.ray_adapter.ray_internals import ActorRecord
from tests.actors.autoscaling.test_driver import Store
from tests.support.sealing import use_key

INFO = fleet.ClusterInfo(StartArguments({}, 1, (), ()).config("carts"), View(), [], environment={})
SPEC, MB = {"secrets": []}, 2**20


class Ray:
    """A Ray for the one node of INFO. `actor` has that node's name, and a handle is an id."""

    def __init__(self, patch):
        self.actor, self.records, self.clock, self.store = None, {}, count(1), Store()
        patch.setitem(sys.modules, "ray.experimental.internal_kv", self.store)
        use_key(patch)
        patch.setattr(scheduling, "create_actor", self.create)
        patch.setattr(scheduling, "own_environment", lambda: {"working_dir": "the keeper's"})
        patch.setattr(ray_internals, "actor_id", str)
        patch.setattr(ray_internals, "actor_record", lambda id: self.records.get(id, ActorRecord()))
        patch.setattr("ray.kill", lambda id: self.end(id, was_killed=True))
        patch.setattr(fleet.registry, "_actor_names", lambda: ["carts/node/n1"] * bool(self.actor))
        patch.setattr(fleet.registry, "find", lambda *_: self.actor)

    def create(self, kind, options, args, environment):
        if self.actor:
            return None
        self.actor, self.options, self.args = f"{next(self.clock):04}", options, args
        self.environment = environment
        self.records[self.actor] = ActorRecord(is_dead=False)
        return self.actor

    def end(self, actor=None, **how):
        if self.actor and actor in (None, self.actor):
            self.records[self.actor] = ActorRecord(ended_s=next(self.clock), **how)
            self.actor = None


def start(argument="old"):
    where = {"label_selector": {"on": "first"}}
    return fleet.creating.create(INFO, "node", "n1", where, SPEC | {"first_start": True}, argument)


def look():
    (entry,) = roster.entries("carts")
    return roster.ended(entry)


@pytest.fixture
def ray(monkeypatch):
    fake = Ray(monkeypatch)
    start()
    return fake


def test_two_keepers_restart_a_member_once_and_its_records_do_not_pile_up(ray):
    for _ in range(3):
        assert look() is None
        ray.end()
        assert fleet.registry.member_names("carts", "node") == ["n1"]
        for seen in [look(), look()]:
            fleet.creating.restart(seen)
    assert len(ray.records) == 4 and len(ray.store) == 2
    assert ray.options["max_restarts"] == 0 and ray.args[1] == "old"
    assert ray.args[0]["life"]["is_restart"], "an empty disk must count as lost data"


@pytest.mark.parametrize("has_arguments", [False, True])
@pytest.mark.parametrize("is_changed", [False, True])
def test_paused_keeper_brings_back_neither_a_stopped_member_nor_old_arguments(
    ray, monkeypatch, has_arguments, is_changed
):
    ray.end()
    seen = look()
    arguments = roster.arguments(seen.entry)
    fleet.stopping.remove("carts", "node", ["n1"])
    if is_changed:
        ray.end(start("new"))
    with monkeypatch.context() as patch:
        if has_arguments:
            patch.setattr(roster, "arguments", lambda _: arguments)
        fleet.creating.restart(seen)
    assert ray.actor is None and len(ray.store) == 2 * is_changed
    if is_changed:
        fleet.creating.restart(look())
        assert ray.args[1] == "new"


def test_another_keeper_finishes_a_move_and_a_late_move_changes_nothing(ray):
    old, entries = ray.actor, roster.entries("carts")
    fleet.creating.kill_to_restart(entries, old, {"label_selector": {"on": "second"}})
    assert not look().death.is_deliberate
    fleet.creating.restart(look())
    fleet.creating.kill_to_restart(entries, old, {"label_selector": {"on": "third"}})
    assert ray.actor
    ray.end()
    fleet.creating.restart(look())
    assert ray.options["label_selector"] == {"on": "second"}
    ray.end(was_killed=True)
    assert look().death.is_deliberate and fleet.registry.clusters() == []


def test_member_whose_death_ray_has_forgotten_is_restarted(ray):
    ray.end()
    ray.records.clear()
    assert not look().death.is_deliberate and pause_s(look().death) == 0


@pytest.mark.parametrize(
    ("how", "pauses", "cause"),
    [
        ({"lived_s": 1}, [0] * 7, ""),
        ({"lived_s": 60, "lacked_memory": True}, [0, 5, 10, 20, 40, 60, 60], "out of memory"),
        ({"lived_s": 3600, "lacked_memory": True}, [0] * 7, "out of memory"),
        ({"lived_s": None, "reason": "pip failed"}, [0, 5, 10, 20, 40, 60, 60], "pip failed"),
    ],
)
def test_restarts_slow_down_only_in_a_series_of_failures(ray, how, pauses, cause):
    for turn, expected in enumerate(pauses):
        ray.end(**how)
        assert pause_s(look().death) == expected and cause in look().life.cause
        fleet.creating.restart(look())
        assert ("working_dir" in ray.environment) == (cause == "pip failed" and turn in (2, 5))


@pytest.mark.parametrize("is_own", [True, False])
def test_stop_ends_a_cluster_of_which_no_member_answers_but_not_another(ray, monkeypatch, is_own):
    ray.end()
    ray.end(fleet.creating.create(INFO, "node", "n1", {}, INFO.member_spec()))
    monkeypatch.setattr(stop, "attached_to", Mock(side_effect=ClusterNotFoundError("no answer")))
    monkeypatch.setattr(stop, "remove_profile", Mock())
    monkeypatch.setattr(running, "is_connected", lambda: True)
    monkeypatch.setattr(fleet.registry, "members", lambda _: {})
    monkeypatch.setattr(fleet.stopping, "_end_keeper_actor", Mock())
    profile = Profile("carts", INFO.config.cluster_id.hex() if is_own else "00" * 16, [], "")
    stop._stop("carts", profile, {}, [])
    assert fleet.registry.clusters() == ([] if is_own else ["carts"])


@pytest.mark.parametrize("killer", ["Ray", "the system"])
def test_member_that_was_killed_for_memory_loads_when_there_is_room_or_after_a_long_wait(
    killer, monkeypatch, tmp_path
):
    machine = SimpleNamespace(memory=lambda: 1000 * MB, used=lambda: 700 * MB)
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    monkeypatch.setattr(memory_kills, "memory", machine)
    monkeypatch.setattr(memory_kills, "resident", lambda: 100 * MB)
    monkeypatch.setattr(restarts, "oom_kill_count", lambda: 0)
    restarts.save_size("carts", "n1", "entry", 400 * MB, 0)
    memory_kills.MemoryKills("carts", "n1", roster.Life("entry")).check()  # it has only crashed

    monkeypatch.setattr(restarts, "oom_kill_count", lambda: killer != "Ray")
    life = roster.Life("entry", cause=roster.NO_MEMORY * (killer == "Ray"))
    kills = memory_kills.MemoryKills("carts", "n1", life)
    with pytest.raises(memory_kills.NoMemoryError, match=f"{killer} killed.*400 MiB"):
        kills.check()
    machine.used = lambda: 500 * MB
    kills.check()
    machine.used, kills._began_at = lambda: 700 * MB, kills._began_at - 120
    kills.check()
    assert "out of memory" in kills.advice()[0]


def test_member_that_dies_while_it_is_looked_up_is_left_out(monkeypatch):
    def get_actor(name, namespace):
        assert not name.endswith("n2"), "Expected str or bytes, got <class 'NoneType'>"  # as Ray
        return name

    monkeypatch.setattr(scheduling.ray, "get_actor", get_actor)
    monkeypatch.setattr(fleet.registry, "member_names", lambda cluster, role: ["n1", "n2"])
    assert fleet.registry.members("carts", "node") == {"n1": "carts/node/n1"}


@pytest.mark.parametrize(
    "how, expected",
    [
        ("runs", InRay.WAITING),
        ("has died with the keeper", InRay.REMAINS),
        ("was ended with ray.kill", InRay.NOTHING),
        ("is being started", InRay.WAITING),
        ("has outlived its start", InRay.REMAINS),
        ("has outlived its start with a coordinator", InRay.REMAINS),
        ("has outlived its start with a coordinator, long ago", InRay.WAITING),
        ("has stopped", InRay.REMAINS),
    ],
)
def test_members_are_remains_only_if_nothing_would_make_them_serve(ray, monkeypatch, how, expected):
    monkeypatch.setattr(fleet.lookup, "_have_stopped", lambda *_: how == "has stopped")
    monkeypatch.setattr(scheduling, "own_job", lambda: "07")
    monkeypatch.setattr(scheduling, "head_id", lambda: "head")
    monkeypatch.setattr(ray_internals, "has_job_ended", lambda job: "outlived" in how)
    if "start" in how:
        roster.note_start("carts")
    if "coordinator" in how:
        monkeypatch.setattr(fleet.registry, "member_names", lambda _, role: [f"{role[0]}1"])
    if "long ago" in how:
        monkeypatch.setattr(roster, "time", SimpleNamespace(time=lambda: 1e12))
    if "keeper" in how or "ray.kill" in how:
        ray.end(was_killed="ray.kill" in how)
    assert fleet.lookup.presence("carts") is expected


def test_packages_are_pinned_once_for_each_new_head(ray, monkeypatch):
    heads, pinned = ["first"], []
    monkeypatch.setattr(scheduling, "own_job", lambda: "07")
    monkeypatch.setattr(scheduling, "head_id", lambda: heads[-1])
    monkeypatch.setattr(ray_internals, "pin_package", pinned.append)
    environment = {"working_dir": "s3://code.zip", "py_modules": ["gcs://ours.zip"]}
    ray.end()
    fleet.creating.create(replace(INFO, environment=environment), "node", "n1", {}, SPEC)
    roster.note_start("carts")
    for head, expected in ("first", []), ("second", ["gcs://ours.zip"]), ("second", []):
        heads.append(head)
        pinned.clear()
        roster.keep_packages("carts")
        assert pinned == expected


def test_each_try_of_a_member_that_needs_packages_has_an_environment_that_has_not_failed(ray):
    ray.end()
    fleet.creating.create(
        replace(INFO, environment={"pip": ["dynamo-ray"]}), "node", "n1", {}, SPEC
    )
    first = ray.environment
    ray.end(lived_s=None)
    fleet.creating.restart(look())
    assert ray.environment != first and ray.environment["pip"] == first["pip"]
