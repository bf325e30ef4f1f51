"""Tests that an error of a function that runs on another machine reaches the caller."""

import pytest

from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.errors import ClusterExistsError, UnavailableError


@pytest.mark.ray
def test_exception_in_a_remote_task_is_reported_with_its_cause_instead_of_as_a_timeout(
    ray_here: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(error: Exception) -> None:
        raise error

    monkeypatch.setattr(placement, "pinned", lambda machine: {})
    with pytest.raises(ClusterExistsError, match=r"^a node is still running$"):
        placement.do_on("m1", fail, ClusterExistsError("a node is still running"))
    with pytest.raises(UnavailableError, match="machine 'm1' failed with PermissionError"):
        placement.do_on("m1", fail, PermissionError("denied"))
