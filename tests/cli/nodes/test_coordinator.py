"""Tests of `coordinator scale`, without Ray."""

import pytest

from dynamo_ray.errors import BadRequestError, UnavailableError
from tests.cli.conftest import Command
from tests.cli.fake_ray import FakeRay


@pytest.mark.extended
def test_coordinator_scale_requires_confirmation(dr: Command, fake: FakeRay) -> None:
    dr("start", "carts")
    done = dr("coordinator", "scale", "4", "--dry-run")
    assert done.code == 0 and done.out == b"" and fake.scaled == []
    assert "scale cluster carts to 4 coordinators: start c3, c4\n" in done.err
    assert dr("coordinator", "scale", "4").code == 2, "without a terminal, --yes is required"
    assert fake.scaled == []
    done = dr("coordinator", "scale", "4", "--yes", "--json")
    assert done.json == {
        "schema": "dynamo_ray.coordinators/1",
        "name": "carts",
        "coordinators": ["c1", "c2", "c3", "c4"],
        "started": ["c3", "c4"],
        "ended": [],
    }
    assert fake.scaled == [4] and "c3 is up\n" in done.err


def test_coordinator_scale_stops_surplus_coordinators_and_is_a_no_op_at_the_same_size(
    dr: Command, fake: FakeRay
) -> None:
    dr("start", "carts")
    done = dr("coordinator", "scale", "1", "--yes")
    assert done.code == 0 and done.out == b"" and "end c2\n" in done.err
    done = dr("coordinator", "scale", "2", "--json")
    assert done.json["started"] == done.json["ended"] == []
    assert "has c1, c2 already" in done.err
    assert fake.scaled == [1, 2], "the number must become fixed, even if it is the present one"


@pytest.mark.parametrize(
    ("failure", "code"), [(BadRequestError("not 0"), 2), (UnavailableError(1, 0, "c3: no"), 4)]
)
def test_failed_coordinator_scale_exits_with_error_code(
    dr: Command, fake: FakeRay, failure: Exception, code: int
) -> None:
    dr("start", "carts")
    fake.failure = failure
    done = dr("coordinator", "scale", "3", "--yes", "--json")
    assert done.code == code == done.json["exit_code"] and "\nerror: " in done.err


def test_scaling_coordinators_is_refused_if_the_running_cluster_id_differs_from_the_saved_one(
    dr: Command, fake: FakeRay
) -> None:
    dr("start", "carts")
    fake.cluster_id = "cd" * 16
    assert dr("coordinator", "scale", "1", "--yes").code == 8 and fake.scaled == []
