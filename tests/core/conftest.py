"""Fixtures for the tests of anti-entropy and transfers."""

import pytest

from tests.core.transfers import World


@pytest.fixture(params=[False, True], ids=["blocks", "earlier release"])
def either_release(request, monkeypatch):
    """Run a test with comparisons by fingerprints, and with those of earlier releases."""
    monkeypatch.setattr(World, "is_earlier_release", request.param)
