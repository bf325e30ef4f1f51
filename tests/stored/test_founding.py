"""Tests that the marks of an unfinished first start and of a stop without Ray's head are read.

`founding/` is a new cluster whose nodes never came up, and which was stopped at STOPPED_MS.
"""

from pathlib import Path

from dynamo_ray.cluster.directory import read_stored
from dynamo_ray.profiles.files import is_founded
from dynamo_ray.profiles.stop_marks import is_stopped_since

FOLDER, STOPPED_MS = Path(__file__).parent / "founding", 1799517088107


def test_stored_cluster_has_not_finished_its_first_start():
    assert read_stored(FOLDER).founding and not is_founded(FOLDER)


def test_stored_stop_ends_only_the_members_that_started_before_it():
    assert is_stopped_since(FOLDER, STOPPED_MS - 1) and not is_stopped_since(FOLDER, STOPPED_MS + 1)
