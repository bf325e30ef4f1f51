"""Tests of `version`, and of the advice for a missing C library."""

import pytest

from tests.cli.conftest import Command
from tests.support.loopback import Threaded


def test_version_command_prints_version(dr: Command) -> None:
    import dynamo_ray

    assert dr("version", "--json").json["dynamo-ray"] == dynamo_ray.__version__
    assert dr("version").out.startswith(b"dynamo-ray")


@pytest.mark.extended
def test_version_command_says_why_native_code_is_not_in_use(dr_in_a_process: Command) -> None:
    """`version` explains a disabled fast path. Uses a subprocess, which has not loaded it yet."""
    shown = dr_in_a_process("version", DYNAMO_RAY_NATIVE="0")
    assert shown.out.endswith(b"lane        Python: DYNAMO_RAY_NATIVE=0 is set\n")
    report = dr_in_a_process("version", "--json", DYNAMO_RAY_NATIVE="0").json
    assert (report["lane"], report["no_native_lane"]) == ("Python", "DYNAMO_RAY_NATIVE=0 is set")
    assert report["loop"] == "uvloop: the native loop needs the C extension"
    assert report["tls"] == "Python: native TLS needs the C extension"


@pytest.mark.extended
def test_missing_c_extension_is_reported_once_unless_it_is_switched_off(
    dr: Command, carts: Threaded, monkeypatch: pytest.MonkeyPatch
) -> None:
    from dynamo_ray import native

    monkeypatch.setattr(native, "found", lambda library=native.module(): (library, "install gcc"))
    for switch, count in (("1", 1), ("0", 0)):
        monkeypatch.setenv(native.ENVIRONMENT, switch)
        for command in ("status", "version"):
            assert dr(command).out.count(b"times the CPU time: install gcc") == count
