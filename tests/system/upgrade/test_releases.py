"""Tests of the environment in which the upgrade tests run a release."""

from pathlib import Path

import pytest

from tests.system.upgrade.releases import Installed, release


def test_environments_for_testing_releases_have_a_temporary_home_with_a_ray_config(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", "local")
    for environment in (release(tmp_path / "any"), Installed(tmp_path).environment()):
        home = Path(environment["HOME"])
        assert home.is_relative_to(tmp_path) and "RAY_ADDRESS" not in environment
        assert (home / "ray_bootstrap_config.yaml").read_text() == "max_workers: 0\n"
