"""Tries every option of `start` on one running cluster, from Python and by the command."""

import inspect
import re
import socket
from dataclasses import fields

import pytest

import dynamo_ray
from cli.cluster.start_options import SiteOptions, StartOptions
from dynamo_ray.actors import fleet
from dynamo_ray.cluster import lifecycle
from dynamo_ray.cluster.changing import autoscaling
from dynamo_ray.cluster.starting.start_rules import RULES
from dynamo_ray.profiles.files import load_profile
from dynamo_ray.ray_adapter import ray_options
from tests.cli.conftest import ROOT, dr  # noqa: F401 (a fixture)

NAME = "planned"
ROW = re.compile(r"^\| (.*) \| (applied|compared) \|(?: `(.*?)`)?", re.MULTILINE)
MANUAL = {
    option: (treatment, command)
    for options, treatment, command in ROW.findall((ROOT / "docs/reference/cli.md").read_text())
    for option in re.findall(r"\w+", options)
}
RAY_OPTIONS = {*ray_options.StartOptions.__annotations__}
SAME_AND_OTHER = {
    "nodes": (2, 4),
    "nodes_per_machine": (2, 4),
    "zones": (["a", "b"], ["a", "c"]),
    "weights": ([1, 1], [1, 2]),
    "n": (2, 1),
    "r": (2, 1),
    "w": (2, 1),
    "partitions": (8, 16),
    "durability": ("synced", "written"),
    "redis_consistency": ("strict", "per_key"),
    "limits": ({"key_bytes": 99}, {"key_bytes": 100}),
    "times": ({"timeout_s": 3}, {"timeout_s": 4}),
    "node_memory": ("1GB", "2GB"),
    "encrypt": ("off", "ray"),
    "ports": ("off", "7400-7499"),
    "host": ("localhost", "127.0.0.2"),
    "data_dir": (None, "elsewhere"),  # None stands for the value in the profile
    "ray_address": (None, "127.0.0.1:1"),
}
ORIGINAL = {
    option: SAME_AND_OTHER[option][0]
    for option in ("nodes", "zones", "partitions", "limits", "times", "node_memory")
}


def test_every_option_has_a_row_in_the_table_and_in_the_manual():
    in_python = {*inspect.signature(dynamo_ray.start).parameters}
    in_command = {one.name for one in (*fields(StartOptions), *fields(SiteOptions))}
    options = (in_python | in_command) - {"name", "exist_ok", "ray_options", "values"}
    assert RULES.keys() == options | RAY_OPTIONS
    assert {one: RULES[one][0] for one in options} == {one: MANUAL[one][0] for one in MANUAL}
    tried_below = "coordinators redis_port spread follow_machines max_machines spot".split()
    assert options == {*SAME_AND_OTHER, *tried_below}


@pytest.fixture(scope="module")
def cluster(ray_here, tmp_path_factory):
    folder = tmp_path_factory.mktemp(NAME)
    with dynamo_ray.start(NAME, data_dir=folder, coordinators=1, **ORIGINAL) as started:
        yield started


def flag(option, value):
    if isinstance(value, dict):
        [(name, number)] = value.items()
        return f"--set={option}.{name}={number}"
    if option == "redis_consistency":
        return f"--set={option}={value}"
    if isinstance(value, bool):
        return f"--{option}" if value else f"--no-{option}"
    return f"--{option.replace('_', '-')}={','.join(value) if isinstance(value, list) else value}"


@pytest.fixture
def command(cluster, dr, monkeypatch):  # noqa: F811
    monkeypatch.setattr(ray_options, "_defaults", {})
    return lambda *flags: dr("start", NAME, *flags)


@pytest.fixture(params=["python", "command"])
def refusal(request, command):
    """A function that starts the cluster again, and returns the error message, or "" if none."""

    def start(**options):
        if request.param == "command" and "weights" not in options:  # it has no such flag
            done = command("--exist-ok", "--yes", *(flag(*one) for one in options.items()))
            assert done.code in (0, 2, 8), done.err
            return " ".join(done.err.split()) if done.code else ""
        try:
            dynamo_ray.start(NAME, exist_ok=True, **options)
        except (dynamo_ray.DynamoError, dynamo_ray.SettingsError) as error:
            return str(error)
        return ""

    return start


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as one:
        return one.getsockname()[1]


def state(cluster):
    """Return the number of coordinators, the Redis port, and whether spot workers get data."""
    count = len(fleet.registry.member_names(NAME, fleet.COORDINATOR))
    return count, cluster.status().redis.port, not autoscaling.current(cluster.config).avoid_spot


@pytest.mark.ray
class TestRunningCluster:
    @pytest.mark.parametrize("option", SAME_AND_OTHER)
    def test_compared_option_must_match(self, cluster, refusal, option):
        (same, other), before = SAME_AND_OTHER[option], state(cluster)
        assert refusal(**{option: same or getattr(load_profile(NAME), option)}) == ""
        message = refusal(**{option: other}, coordinators=3, redis_port=free_port(), spot=False)
        assert option in message and state(cluster) == before
        # A program that has joined Ray cannot use another, whether or not the cluster runs.
        assert MANUAL[option][1] in message or "call ray.shutdown()" in message

    @pytest.mark.parametrize(
        "given", [{"spread": True}, {"follow_machines": 60}, {"max_machines": 3}], ids=str
    )
    def test_option_for_several_machines_is_refused_on_one(self, cluster, refusal, given):
        before = state(cluster)
        assert "machines" in refusal(**given, coordinators=3, redis_port=free_port(), encrypt="off")
        assert state(cluster) == before

    def test_options_are_applied(self, cluster, refusal):
        count, port, spot = 3 - state(cluster)[0], free_port(), not state(cluster)[2]
        assert refusal(coordinators=count, redis_port=port, spot=spot) == ""
        assert state(cluster) == (count, port, spot)

    def test_command_changes_nothing_in_a_dry_run_or_without_consent(self, cluster, command):
        assert command().code == 8 and command(f"--redis-port={free_port()}", "--yes").code == 0
        before, flags = state(cluster), ("--coordinators=3", "--redis-port=off")
        done = command(*flags, "--dry-run")
        assert done.code == 0 and "coordinators to 3" in done.err and "closes port" in done.err
        assert command(*flags).code == 2 and state(cluster) == before

    def test_ray_options_are_not_ignored(self, cluster, monkeypatch, caplog):
        for option in RAY_OPTIONS - {"ignore_reinit_error"}:
            with pytest.raises(dynamo_ray.BadRequestError, match=f"{option} cannot take effect"):
                dynamo_ray.start(NAME, exist_ok=True, **{option: "other"})
        monkeypatch.setattr(lifecycle, "is_connected", lambda: False)  # as if this call joined
        dynamo_ray.start(NAME, exist_ok=True, dashboard_port=1, ignore_reinit_error=True)
        assert "dashboard_port has no effect" in caplog.text

    def test_coordinators_are_left_to_a_start_under_way(self, cluster, monkeypatch, caplog):
        before, names = state(cluster), fleet.registry.member_names
        with monkeypatch.context() as patch:
            patch.setattr(
                fleet.registry, "member_names", lambda *a: names(*a) if fleet.NODE in a else []
            )
            dynamo_ray.start(NAME, exist_ok=True, coordinators=3)
        assert "may still be starting" in caplog.text and state(cluster) == before

    def test_original_and_present_nodes_are_accepted(self, cluster, command):
        cluster.add_node(zone="c")
        dynamo_ray.start(NAME, exist_ok=True, **ORIGINAL)
        present = command("--exist-ok", "--nodes=3", "--zones=a,b,c")
        assert present.code == 0 and "runs with" not in present.err
        for count, code in ((2, 0), (4, 2)):
            done = command("--exist-ok", f"--nodes={count}")
            assert done.code == code and done.err.count(f"nodes=3, not {count}") == 1
