"""Fixtures for the tests that use tests/add_ons/crdt/model.py."""

import pytest

from dynamo_ray.add_ons.crdt.logic import policy
from tests.add_ons.crdt.model import Copies


@pytest.fixture
def copies():
    return Copies()


@pytest.fixture(params=["compactions", "small changes"])
def either_way(request, monkeypatch):
    """Run a test with every change written as a compaction, and again with none."""
    compactions = request.param == "compactions"
    monkeypatch.setattr(policy, "COMPACTION_PERIOD", 1 if compactions else 1 << 30)
    monkeypatch.setattr(policy, "SMALL_BYTES", 1 << 30 if compactions else -1)
