"""Fixtures of the architecture tests."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(scope="module", autouse=True)
def frozen_syntax_trees() -> Iterator[None]:
    """Keep the garbage collector from scanning the cached syntax trees, now and in later tests."""
    gc.collect()
    gc.disable()
    yield
    gc.freeze()
    gc.enable()
