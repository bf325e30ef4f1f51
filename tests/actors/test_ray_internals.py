"""Tests that each use of Ray's private API works in the installed Ray, and copes with a change."""

from __future__ import annotations

import inspect
import re
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import ray

from dynamo_ray import BadRequestError
from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.ray_adapter import ray_internals

ROOT = Path(__file__).resolve().parents[2]
USES = {
    name: one
    for name, one in inspect.getmembers(ray_internals, inspect.isfunction)
    if one.__module__ == ray_internals.__name__ and name[0] != "_" and name != "packages_of"
}
FALLBACKS = {
    "latest_local_address": "auto",
    "pids_in_log_names": set(),
    "drain_deadlines": {},
    "shutdowns": {},
    "no_setup_hook": {},
    "started_ray": True,
    "is_client": False,
    "has_job_ended": False,
    "implicit_resource": "",
    "autoscaler_reads_labels": True,
    "session_dir": "",
    "job_and_actor": ("", "", False),
    "in_async_actor": False,
} | dict.fromkeys(
    "skip_uv_upload uses_token reread_token_settings other_versions connected_worker"
    " create_in keep_output_from_drivers filter_messages task_worker tell_driver"
    " tell_ancestors_driver print_messages_to_stderr use_ports skip_wait_for_agent"
    " skip_missing_metrics_agent pass_to_workers pin_package start_workers_directly".split()
)


@pytest.mark.parametrize("name", USES)
def test_missing_private_ray_api_leads_to_a_fallback_or_a_clear_error(name, monkeypatch, caplog):
    arguments = [None] * len(inspect.signature(USES[name]).parameters)
    ray_internals._warn_once.cache_clear()
    with monkeypatch.context() as patch:
        for module in [one for one in sys.modules if one.partition(".")[0] == "ray"]:
            patch.setitem(sys.modules, module, SimpleNamespace(__version__="3.0.0"))
        if name in FALLBACKS:
            assert USES[name](*arguments) == USES[name](*arguments) == FALLBACKS[name]
        else:
            with pytest.raises(BadRequestError, match=r"cannot .* with Ray 3\.0\.0; upgrade"):
                USES[name](*arguments)
    warns = name in (
        "create_in",
        "no_setup_hook",
        "pin_package",
        "pass_to_workers",
        "drain_deadlines",
        "shutdowns",
        "implicit_resource",
        "session_dir",
    )
    assert len(caplog.records) == warns


def test_ray_that_errors_advise_is_the_tested_one():
    assert f"\nray=={ray_internals.NEWEST_TESTED}." in (ROOT / "constraints.txt").read_text()


def strictly(name, *arguments):
    """Call a function without its fallback."""
    return USES[name].__wrapped__(*arguments)


def record_of(actor):
    return strictly("actor_record", strictly("actor_id", actor))


@pytest.fixture
def probe(ray_here):
    @ray.remote(num_cpus=0)
    class Probe:
        def look(self):
            from dynamo_ray.add_ons.first_seen.ray_task import current_run

            ray_internals.tell_driver.__wrapped__(ray_internals.task_worker(), "hello", 0.0)
            ray_internals.tell_ancestors_driver.__wrapped__("hello", 20)
            return current_run().attempt

        def look_without_global_state(self):
            context, accessor = ray.get_runtime_context(), "_connect_and_get_accessor"
            state = ray._private.state.state
            with mock.patch.object(state, accessor, side_effect=AssertionError, create=True):
                return (
                    ray_internals.nodes(),
                    ray_internals.actor_record(context.get_actor_id()).ray_node,
                    ray_internals.actor_record("0" * 24 + context.get_job_id()).is_dead,
                    ray_internals.has_job_ended(context.get_job_id()),
                    ray_internals.drain_deadlines(context.get_node_id()),
                )

    return Probe


@pytest.mark.ray
def test_installed_ray_provides_the_private_apis_that_the_package_uses(ray_here, probe):
    context = ray.get_runtime_context()
    node, actor = context.get_node_id(), probe.options(name="probe").remote()
    assert ray.get(actor.look.remote(), timeout=120) == 0
    assert record_of(actor).ray_node == node and not strictly("is_client")
    assert strictly("implicit_resource", "") and strictly("autoscaler_reads_labels") in (
        True,
        False,
    )
    assert strictly("drain_deadlines") == strictly("shutdowns") == {}
    assert strictly("temp_dir") == ray_here and strictly("started_ray")
    assert strictly("uses_token") is True
    assert strictly("other_versions", context.gcs_address) is None
    assert strictly("pids_in_log_names", strictly("connected_worker"))
    with ExitStack() as block:
        strictly("skip_uv_upload", block)
        strictly("use_ports", block, {})
    assert (Path(strictly("session_dir")) / "setup_worker.py").exists()
    assert Path(strictly("session_dir")).parent == Path(ray_here)
    assert [strictly("kv_put", "a", one, b"test", False) for one in "12"] == [False, True]
    assert strictly("kv_list", "a", b"test") == [b"a"] and strictly("kv_get", "a", b"test") == b"1"
    strictly("kv_del", "a", b"test")
    assert strictly("kv_get", "a", b"test") is None


@pytest.mark.ray
def test_members_avoid_the_calls_that_abort_a_process_when_the_head_shuts_down(probe):
    actor, here = probe.remote(), ray.get_runtime_context().get_node_id()
    nodes, *others = ray.get(actor.look_without_global_state.remote(), timeout=120)
    assert nodes == [{field: one[field] for field in nodes[0]} for one in ray.nodes()]
    assert others == [here, True, False, {}]


def test_only_this_module_calls_ray_nodes():
    texts = {path: path.read_text("utf-8") for path in ROOT.glob("dynamo_ray/**/*.py")}
    assert not [path for path, text in texts.items() if re.search(r"[^`]ray\.nodes\(", text)]


@pytest.mark.ray
def test_node_stays_pinned_to_a_missing_machine_but_a_coordinator_starts_on_another(
    probe, monkeypatch
):
    here, gone = ray.get_runtime_context().get_node_id(), ray.NodeID.from_random().hex()
    machines = [Machine(one, "", "", ray_nodes=(one,)) for one in (gone, here)]
    monkeypatch.setattr(placement, "_found", {"data": (machines, [])})
    node = probe.options(
        **scheduling.helper(placement.or_waiting(placement.pinned(gone)), "waiting")
    ).remote()
    coordinator = probe.options(**scheduling.helper(placement.preferred(0, machines))).remote()
    ray.get(coordinator.look.remote(), timeout=120)
    assert not record_of(node).is_dead
    assert not placement.ray_nodes_of(record_of(node), placement.ray_labels())
    assert placement.candidates(placement.or_waiting(placement.pinned(here))) == {here}
    for actor, no_restart in ((node, True), (coordinator, False)):
        call = actor.__ray_call__.remote(lambda _: time.sleep(60))
        ray.kill(actor, no_restart=no_restart)
        ray.wait([call], timeout=60)
        assert record_of(actor).is_dead and record_of(actor).was_killed == no_restart
