"""Tests of the list of missing prerequisites for emulated hosts."""

import os
import shutil

import pytest

from tests.system.machines import hosts
from tests.system.machines.hosts import NEEDED, SSH_NEEDED, missing


def test_missing_tools_and_privileges_for_network_namespaces_are_listed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hosts.sys, "platform", "linux")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(shutil, "which", lambda program: None)
    text = "; ".join(missing(NEEDED | SSH_NEEDED))
    assert "root" in text and "sudo make cluster-test" in text
    for package in (*NEEDED.values(), *SSH_NEEDED.values()):
        assert f"(package {package})" in text


def test_prerequisite_check_outside_linux_reports_only_that_linux_is_needed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hosts.sys, "platform", "darwin")
    assert missing() == ["Linux, for namespaces"]
