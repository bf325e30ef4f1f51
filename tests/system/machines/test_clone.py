"""Tests that a cloned machine, in a Ray cluster of its own, stays apart from its original."""

import shutil
import time
from pathlib import Path

import pytest

from tests.system.machines.hosts import missing, switched

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(900)]
START = "dynamo-ray start carts --nodes 3 --coordinators 1 --data-dir /var/lib/carts --host"


def test_clone_that_starts_first_does_not_touch_its_original(folder: Path) -> None:
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    with switched(folder / "c", {"real": "192.0.2.31", "clone": "192.0.2.32"}) as hosts:
        real, clone = hosts.values()
        real.run(f"{START} {real.address}", 300)
        real.run("dynamo-ray put price 10 --write 3 && dynamo-ray stop carts --yes")
        for part in "lib/carts", "home/.dynamo_ray":
            shutil.copytree(real.folder / part, clone.folder / part)
        clone.run(f"{START} {clone.address}", 300)
        real.run(f"{START} {real.address}", 300)
        clone.run("dynamo-ray put price 0 && dynamo-ray stop carts --yes")
        # Its nodes now begin by calling the running original, at their remembered addresses.
        shutil.rmtree(clone.folder / "lib/carts")
        renamed = shutil.ignore_patterns("LEASE_*")
        shutil.copytree(real.folder / "lib/carts", clone.folder / "lib/carts", ignore=renamed)
        assert "also runs with a member at" in clone.run(f"{START} {clone.address} 2>&1", 300)
        clone.run("dynamo-ray put price 1 && dynamo-ray put rehearsal yes")
        time.sleep(5)
        assert real.run("dynamo-ray get price --read 3").strip() == "10"
        real.refused("dynamo-ray get rehearsal --read 3")
        for host in real, clone:
            output = host.run("dynamo-ray status 2>&1")
            assert "old copy" not in output
            assert {one.address for one in hosts.values() if one.address in output} == {
                host.address
            }
