"""Tests of the arguments that `start` accepts, and of those it refuses before starting anything."""

import json
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import attaching, ray_selection
from dynamo_ray.cluster import handle, lifecycle
from dynamo_ray.cluster.starting import launch as launch_module
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.cluster.starting.start_plan import Plan, Request
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.profiles.files import load_stopped


@pytest.fixture(autouse=True)
def at_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.mark.parametrize(
    "wrong, words",
    [
        ({"data_dir": 5}, "data_dir is 5, which is int; give the path"),
        ({"data_dir": b"/tmp"}, "give the path"),
        ({"host": 5}, "host is 5, which is int; give an address"),
        ({"ray_address": 6379}, "ray_address is 6379, which is int; give an address"),
        ({"exist_ok": "no"}, "exist_ok must be True or False, not 'no'"),
        ({"exist_ok": pd.NA}, "exist_ok must be True or False, not <NA>"),
        ({"exist_ok": pd.Series([1, 2])}, "exist_ok must be True or False, not 0 1 1 2"),
    ],
    ids=str,
)
def test_start_option_of_wrong_type_is_refused(
    at_home: Path, wrong: dict[str, Any], words: str
) -> None:
    with pytest.raises(dynamo_ray.WrongTypeError, match=words):
        dynamo_ray.start("carts", **wrong)
    assert not at_home.exists()


@pytest.mark.parametrize("group, known", [("limits", "key_bytes"), ("times", "timeout_s")])
@pytest.mark.parametrize("name", ["x", 3])
def test_unknown_setting_error_lists_valid_names(
    at_home: Path, group: str, known: str, name: object
) -> None:
    with pytest.raises(
        dynamo_ray.SettingsError, match=f"{group} has no setting {name!r}; use one of .*{known}"
    ):
        dynamo_ray.start("carts", **{group: {name: 1}})
    assert not at_home.exists()


def started_with(
    monkeypatch: pytest.MonkeyPatch, **given: Any
) -> tuple[StartArguments, Sequence[str]]:
    """Call a mocked `start`; return the parsed arguments and the coordinator names."""
    handed: list[Any] = []

    def start(request: Request, *_: object) -> tuple[None, Plan]:
        handed.append(request.arguments)
        return None, Plan(request, "")

    monkeypatch.setattr(lifecycle, "_start", start)
    dynamo_ray.start("carts", **given)
    return handed[0], handed[0].coordinators


def test_start_accepts_numpy_and_pandas_values(monkeypatch: pytest.MonkeyPatch) -> None:
    """NumPy and pandas values become plain ones, because the config is stored as JSON."""
    arguments, pool = started_with(
        monkeypatch,
        nodes=np.int64(4),
        n=2.0,
        r=np.float64(1),
        zones=pd.Series(["a", "b"]),
        weights=np.array([1, 2, 1, 0.5]),
        coordinators=np.int8(3),
        limits=pd.Series({"value_bytes": 2e6}),
        times={"grace_s": np.int64(864_000), "timeout_s": Decimal("1.5")},
    )
    config = arguments.config("carts")
    assert config_from(json.loads(json.dumps(config.to_dict()))) == config
    has = config.settings
    assert (len(config.members), has.n, has.r, has.w) == (4, 2, 1, 2)
    assert (has.limits.value_bytes, type(has.limits.value_bytes)) == (2_000_000, int)
    assert (has.times.grace_s, has.times.timeout_s) == (864_000, 1.5)
    assert [(m.zone, m.weight) for m in config.members] == [
        ("a", 1),
        ("b", 2),
        ("a", 1),
        ("b", 0.5),
    ]
    assert len(pool) == 3


@pytest.mark.parametrize(
    "wrong",
    [
        {"nodes": 2.5},
        {"nodes": 10**400},
        {"nodes": np.array([3, 4])},
        {"n": np.timedelta64(3, "s")},
        {"limits": {"value_bytes": 0.5}},
        {"limits": {"value_bytes": float("nan")}},
        {"limits": pd.DataFrame({"value_bytes": [1]})},
        {"times": {"grace_s": pd.NA}},
        {"zones": pd.DataFrame({"zone": ["a"]})},
        {"weights": [1, "2"]},
        {"coordinators": pd.Series([1, 2])},
        {"durability": np.array(["synced"])},
        {"nodes_per_machine": np.array([2])},
        {"node_memory": pd.Series(["2GB"])},
        {"encrypt": np.array(["secret"])},
        {"host": pd.Series(["127.0.0.1", "127.0.0.2"])},
    ],
    ids=lambda one: next(iter(one)),
)
def test_invalid_start_value_is_refused_with_a_one_line_message(
    at_home: Path, wrong: dict[str, Any]
) -> None:
    with pytest.raises(ValueError, match=f"^{next(iter(wrong))}.* is .*; give ") as refused:
        dynamo_ray.start("carts", **wrong)
    assert type(refused.value) in (dynamo_ray.SettingsError, dynamo_ray.WrongTypeError)
    assert "\n" not in str(refused.value) and not at_home.exists()


@pytest.mark.parametrize(
    ("given", "copies"),
    [({"nodes": 1}, (1, 1, 1)), ({"nodes": 2}, (2, 2, 2)), ({"nodes": 3}, (3, 2, 2))]
    + [({"n": 1}, (1, 1, 1)), ({}, (3, 2, 2)), ({"nodes": 2, "r": 1}, (2, 1, 2))],
)
def test_default_replicas_and_quorums_fit_node_count(
    monkeypatch: pytest.MonkeyPatch, given: dict[str, Any], copies: tuple[int, int, int]
) -> None:
    """The defaults of N, R and W shrink to fit a small number of nodes."""
    arguments, _ = started_with(monkeypatch, **given)
    has = arguments.config("carts").settings
    assert (has.n, has.r, has.w) == copies


def test_start_rejects_a_node_count_above_the_total_number_of_partition_replicas() -> None:
    """A huge node count is refused before it can exhaust memory."""
    with pytest.raises(
        dynamo_ray.SettingsError, match="nodes is 1,000,000,000, but there are only"
    ):
        StartArguments({}, 10**9, (), ()).config("carts")


def test_leaving_the_with_block_does_not_stop_a_stopped_cluster_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Leaving a `with start(…)` block does not stop a cluster again that was already stopped."""
    ended: list[Any] = []
    here = ["carts", "cups"]
    monkeypatch.setattr(fleet.registry, "member_names", lambda name, role: [])
    monkeypatch.setattr(fleet.registry, "clusters", lambda: here)
    monkeypatch.setattr(fleet.stopping, "end_all", ended.append)
    monkeypatch.setattr(attaching, "detach_ray", lambda: ended.append("Ray"))
    for name, others in (("carts", ["cups"]), ("cups", [])):
        with handle.Cluster(StartArguments({}, None, (), ()).config(name), [], "") as cluster:
            cluster._owns_ray = True
            here[:] = others
            cluster.stop()
    assert ended == ["carts", "cups", "Ray"], "Ray must stop with its last cluster"


@pytest.mark.parametrize("left", [[], ["n1"]])
def test_interrupted_start_is_recorded_as_unfinished_only_if_it_left_nodes_running(
    monkeypatch: pytest.MonkeyPatch, left: list[str]
) -> None:
    """If an interrupted start leaves nodes running, it is recorded so that `stop` can find them."""
    running: list[str] = []

    def launch(*_: Any) -> None:
        known = load_stopped("carts")
        assert known is not None and known.is_unfinished and known.ray_address == "127.0.0.1:6379"
        running[:] = left
        raise KeyboardInterrupt

    monkeypatch.setattr(ray_selection, "ensure", lambda *_: False)
    monkeypatch.setattr(attaching, "ray_address", lambda: "127.0.0.1:6379")
    monkeypatch.setattr(fleet.registry, "member_names", lambda name, role: running)
    monkeypatch.setattr(launch_module, "_machines", lambda host, needed: [])
    monkeypatch.setattr(launch_module, "find_on_disks", lambda *_: None)
    monkeypatch.setattr(launch_module, "start_members", launch)
    with pytest.raises(KeyboardInterrupt):
        dynamo_ray.start("carts")
    known = load_stopped("carts")
    assert (known is not None and known.is_unfinished) if left else known is None
