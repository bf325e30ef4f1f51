"""Tests that the loaded C library is the build that DYNAMO_RAY_NATIVE asks for."""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

from dynamo_ray.native import ENVIRONMENT, has_poller, module, why_unused
from dynamo_ray.native.openssl import has_native_cipher

BUILD = os.environ.get(ENVIRONMENT, "")


@pytest.mark.skipif(BUILD not in ("strict", "sanitize"), reason=f"needs {ENVIRONMENT}=strict")
def test_no_test_of_the_c_code_has_a_reason_to_skip_itself() -> None:
    """Check every condition on which such a test is skipped, so that CI fails instead."""
    assert module() is not None, why_unused()
    assert has_poller()
    assert has_native_cipher()
    assert find_spec("_testcapi") is not None  # makes allocations fail


@pytest.mark.skipif(module() is None, reason="the C library is not built")
def test_only_the_sanitizer_build_has_assertions_and_sanitizers() -> None:
    library = Path(module().__file__).read_bytes()
    found = bool(module().ASSERTIONS), b"__asan_init" in library, b"__ubsan_handle" in library
    assert found == (BUILD == "sanitize",) * 3
