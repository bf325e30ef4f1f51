"""Tests of the chart's hook, against an API server in memory."""

import pytest

from dynamo_ray import BadRequestError
from dynamo_ray.cluster.kubernetes import prepare, state
from dynamo_ray.cluster.kubernetes.steps import Steps
from dynamo_ray.cluster.kubernetes.storage import zone_of
from dynamo_ray.core.kubernetes import Report, Step, Values
from tests.cluster.kubernetes.api import Api

VALUES = Values(3, 3, 2, 2, "written", "50%", "off", "off", "three")
PODS = [f"carts-{ordinal}" for ordinal in range(5)]


@pytest.fixture
def api():
    """A release that has five pods with nodes."""
    api = Api()
    prepare.prepare(api, "carts", VALUES._replace(replicas=5, digest="five"), ("carts-ray",))
    api["statefulsets", "carts"] = {"metadata": {}, "spec": {"replicas": 5}}
    report(api, PODS, "five")
    return api


def report(api, pods, digest):
    state.write(api, "carts", report=Report(state.own_image(), pods, 3, 2, digest=digest))


def test_upgrade_keeps_the_random_token(api):
    token = api["secrets", "carts-ray"]["stringData"]["token"]
    prepare.prepare(api, "carts", VALUES._replace(replicas=5), ("carts-ray",))
    assert api["secrets", "carts-ray"]["stringData"]["token"] == token and len(token) == 64


def test_refused_values_are_not_recorded(api):
    with pytest.raises(BadRequestError, match="cannot change"):
        prepare.prepare(api, "carts", VALUES._replace(w=3), ())
    assert state.read(api, "carts").values.replicas == 5


@pytest.mark.parametrize(
    "reports",
    [
        [(PODS, "three"), (PODS[:4], "three"), (PODS[:3], "three")],
        # Under the earlier values, the head was about to give the fourth pod a node.
        [(PODS[:3], "five"), (PODS[:4], "three"), (PODS[:3], "three")],
    ],
)
def test_hook_ends_only_when_the_last_pods_have_no_nodes(api, monkeypatch, reports):
    left = [*reports]
    monkeypatch.setattr(prepare.time, "sleep", lambda _: report(api, *left.pop(0)))
    prepare.prepare(api, "carts", VALUES, ())
    assert not left


def test_hook_that_finds_no_report_deletes_no_pod_with_data(api, monkeypatch):
    del api["configmaps", "carts-state"]
    monkeypatch.setattr(prepare.time, "sleep", lambda _: None)
    with pytest.raises(BadRequestError, match="reported no store"):
        prepare.prepare(api, "carts", VALUES, ())
    left = [(PODS, ""), (PODS, "three"), (PODS[:3], "three")]
    monkeypatch.setattr(prepare.time, "sleep", lambda _: report(api, *left.pop(0)))
    prepare.prepare(api, "carts", VALUES, ())
    assert not left


def test_hook_waits_while_members_restart_for_new_settings(api, monkeypatch):
    state.write(api, "carts", applied="applying")
    monkeypatch.setattr(prepare.time, "sleep", lambda _: state.write(api, "carts", applied="done"))
    prepare.prepare(api, "carts", VALUES._replace(replicas=5), ())
    assert state.read(api, "carts").applied == "done"


def test_hook_refuses_a_memory_limit_with_which_no_node_starts(api):
    with pytest.raises(ValueError, match="at least 128 MiB"):
        prepare.prepare(api, "carts", VALUES._replace(node_memory="100MB"), ())


@pytest.mark.parametrize("has_file", [False, True])
def test_head_without_its_file_waits_for_all_pods_before_it_starts(tmp_path, has_file):
    if has_file:
        (tmp_path / "CLUSTER.json").touch()
    *before, start = Steps("carts", tmp_path, "7401-7499").commands(Step.START, [], VALUES, 3)
    assert start[:3] == ["dynamo-ray", "start", "carts"]
    assert [command[-3:] for command in before] == ([] if has_file else [PODS[:3]])
    assert has_file or {"--encrypt=off", "--durability=written"} <= {*start}


def test_host_without_a_zone_is_a_zone_of_its_own():
    assert zone_of("host1", {"topology.kubernetes.io/zone": "a"}) == "a"
    assert zone_of("host1", {}) == "host1"
