"""Fixtures for the tests that use tests/add_ons/crdt/model.py."""

import pytest

from dynamo_ray.add_ons.crdt.logic import policy
from tests.add_ons.crdt.model import Copies, write_removals_as_deltas


@pytest.fixture
def copies(monkeypatch):
    monkeypatch.setattr(policy, "erasure_patience_s", lambda *_: 0)  # these calls cannot sleep
    return Copies()


@pytest.fixture(params=["compactions", "small changes"])
def either_way(request, monkeypatch):
    """Run a test with every change written as a compaction, and again with none."""
    compactions = request.param == "compactions"
    monkeypatch.setattr(policy, "COMPACTION_PERIOD", 1 if compactions else 1 << 30)
    monkeypatch.setattr(policy, "SMALL_BYTES", 1 << 30 if compactions else -1)
    if not compactions:
        write_removals_as_deltas(monkeypatch)
