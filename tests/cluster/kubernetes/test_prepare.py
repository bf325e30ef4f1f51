"""Tests of the chart's hook, against an API server in memory."""

import json

import pytest

from dynamo_ray import BadRequestError
from dynamo_ray.cluster.kubernetes import prepare, state
from dynamo_ray.cluster.kubernetes.api import ApiError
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


def report(api, pods, digest, **more):
    state.write(api, "carts", report=Report(state.own_image(), pods, 3, 2, digest=digest, **more))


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


@pytest.mark.parametrize("node_memory", ["1%", "10%", "40%", "99%", "128MiB", "4GB"])
def test_hook_judges_a_memory_limit_by_the_storage_pods_and_not_by_its_own(
    api, monkeypatch, node_memory
):
    monkeypatch.setattr("dynamo_ray.server.host.memory", lambda: 200 * 2**20)
    monkeypatch.setattr("dynamo_ray.server.host.resident", lambda: 30 * 2**20)
    prepare.prepare(api, "carts", VALUES._replace(replicas=5, node_memory=node_memory), ())
    assert state.read(api, "carts").values.node_memory == node_memory


@pytest.mark.parametrize(
    ("node_memory", "memory", "is_refused"),
    [
        ("50%", "8Gi", False),  # full, but unchanged
        ("51%", "8Gi", False),
        ("40%", "8Gi", True),
        ("50%", "6Gi", True),
        ("3GiB", "8Gi", True),
        ("40%", "16Gi", False),
    ],
)
def test_hook_refuses_less_memory_than_a_node_uses(api, node_memory, memory, is_refused):
    values = VALUES._replace(replicas=5, memory="8Gi")
    prepare.prepare(api, "carts", values, ())
    report(api, PODS, "five", used_mib=4400)
    lower = values._replace(node_memory=node_memory, memory=memory)
    if is_refused:
        with pytest.raises(BadRequestError, match="uses 4,400 MiB"):
            prepare.prepare(api, "carts", lower, ())
    else:
        prepare.prepare(api, "carts", lower, ())
    assert state.read(api, "carts").values == (values if is_refused else lower)


@pytest.mark.parametrize("record", [("configmaps", "carts-values"), ("statefulsets", "carts")])
def test_hook_refuses_defaults_that_would_change_the_store(api, monkeypatch, record):
    kept = json.dumps({"replicas": 5, "encryption": True, "backup.schedule": "@daily"})
    api.setdefault(record, {})["metadata"] = {"annotations": {"dynamo-ray/chart": kept}}
    defaulted = {"replicas": 3, "encryption": True, "backup.schedule": "", "new": 1}
    monkeypatch.setenv("DEFAULTED", json.dumps(defaulted))
    monkeypatch.setattr(prepare, "Api", lambda: api)
    with pytest.raises(BadRequestError, match=r"has replicas=5, backup.schedule='@daily', which"):
        prepare.main("carts", json.dumps(VALUES._asdict()))
    assert state.read(api, "carts").values.replicas == 5


def test_dependency_starts_no_empty_store_in_place_of_one_of_release_0_11(api):
    values = VALUES._replace(release="carts")
    with pytest.raises(BadRequestError, match="an empty one named carts-kv"):
        prepare.prepare(api, "carts-kv", values, ())
    assert ("configmaps", "carts-kv-state") not in api
    api["configmaps", "carts-values"] = {"data": {"alias": "other"}}
    prepare.prepare(api, "carts-kv", values, ())
    assert state.read(api, "carts-kv").values == values


def test_hook_outlasts_an_absent_api_server_but_not_its_own_account(api, monkeypatch):
    errors = [ApiError("away"), ApiError("away"), ApiError("revoked", is_passing=False)]

    def refuse(*_):
        raise errors.pop(0)

    monkeypatch.setattr(prepare.time, "sleep", lambda _: vars(api).update(get=refuse))
    with pytest.raises(ApiError, match="revoked"):
        prepare.prepare(api, "carts", VALUES, ())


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
