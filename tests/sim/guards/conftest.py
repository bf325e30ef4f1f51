"""Fixtures for the mutation tests."""

import pytest


@pytest.fixture
def short_settling(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without its guard, a cluster may never settle. With it, a shorter limit must be enough."""
    monkeypatch.setattr("dynamo_ray.sim.run.SETTLE_S_MAX", 8.0)
