"""Tests of the option `ports` of `start`."""

import pytest

import dynamo_ray
from dynamo_ray.actors.ports import bind_error
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.starting import preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.ray_adapter import ray_internals


def arguments(**options):
    return StartArguments({}, None, (), (), **options).plain()


@pytest.mark.parametrize("text", ["7400", "7400-7399", "0-2000", "7400-65536", "a-b", "1-2-3"])
def test_invalid_range_is_refused(text):
    with pytest.raises(SettingsError, match="7400-7499"):
        arguments(ports=text)


def test_range_is_kept_until_a_start_changes_it(tmp_path):
    for given, kept in ("7400-7409",) * 2, ("", "7400-7409"), ("off", ""), ("", ""):
        directory.save_defaults(preparing.create_or_read(tmp_path, "c", arguments(ports=given)))
        assert directory.read_stored(tmp_path).ports == kept


def test_redis_port_must_be_outside_the_range(tmp_path):
    with pytest.raises(SettingsError, match="outside the range"):
        preparing.check_start(tmp_path, "c", arguments(ports="6000-7000", redis_port=6379))


@pytest.mark.slow
@pytest.mark.ray
def test_first_and_later_members_use_the_range_until_it_is_used_up(ray_here, tmp_path):
    assert ray_internals.started_ray()
    ranges = (range(first, first + 3) for first in range(27_400, 28_000, 3))
    free = next(one for one in ranges if not any(bind_error("127.0.0.1", port) for port in one))
    options = {"nodes": 1, "coordinators": 1, "partitions": 8, "data_dir": tmp_path / "data"}
    with dynamo_ray.start("ranged", ports=f"{free[0]}-{free[-1]}", **options) as cluster:
        cluster.scale_coordinators(2)
        assert sorted(cluster.addresses) == [f"127.0.0.1:{port}" for port in free]
        with pytest.raises(dynamo_ray.UnavailableError, match="every port of the range"):
            cluster.scale_coordinators(3)
        with pytest.raises(SettingsError, match="runs with ports="):
            dynamo_ray.start("ranged", ports="off", exist_ok=True, **options)
