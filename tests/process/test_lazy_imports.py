"""Tests of what merely importing the package needs from the system."""

import subprocess
import sys

import pytest

AS_ON_WINDOWS = """
import os, sys, pytest
del os.fork, os.register_at_fork
sys.modules.update(fcntl=None, resource=None, uvloop=None)
import dynamo_ray.testing.plugin
"""


@pytest.mark.extended
def test_pytest_plugin_loads_on_a_system_without_fork() -> None:
    subprocess.run([sys.executable, "-c", AS_ON_WINDOWS], check=True, timeout=200)


@pytest.mark.extended
def test_keeper_actor_loads_none_of_the_code_that_holds_data() -> None:
    program = "import sys, dynamo_ray.actors.keeper.loop; print(*sys.modules)"
    loaded = subprocess.check_output(
        [sys.executable, "-c", program], text=True, timeout=200
    ).split()
    assert "dynamo_ray.core.keeper" in loaded
    assert not {"dynamo_ray.core.replica", "dynamo_ray.core.exact"} & {*loaded}
