"""Cuts the power of real file systems under a running cluster. No drive's cache is modelled."""

import json
import os
import time
from pathlib import Path

import pytest

from tests.system.containers.container import DISK, Container, is_mount_of, new_image, until

pytestmark = pytest.mark.slow

START = f"start carts --data-dir {DISK}/carts --coordinators 1"
EARLY = 200
WRITE_EARLY = f"""
import dynamo_ray
client = dynamo_ray.connect("carts", timeout_s=10)
client.put_many({{f"early:{{n}}": b"%d" % n for n in range({EARLY})}})
"""
WRITE_ON = """
import itertools, dynamo_ray
client = dynamo_ray.connect("carts", timeout_s=10)
for n in itertools.count():
    client.put(f"late:{n}", b"%d" % n)
    client.exact.put(f"exact:{n}", b"%d" % n)
    print("acknowledged", flush=True)
"""
COUNT_LOST = """
import json, sys, dynamo_ray
client, lost = dynamo_ray.connect("carts", timeout_s=10), {}
for kind, count in json.loads(sys.argv[1]).items():
    store = client.exact if kind == "exact" else client
    lost[kind] = sum(store.get(f"{kind}:{n}").value != b"%d" % n for n in range(count))
print(json.dumps(lost))
"""


@pytest.mark.parametrize("durability", ["memory", "written", "synced"])
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_power_loss_takes_only_what_the_level_allows(
    tmp_path: Path, kind: str, durability: str
) -> None:
    image = new_image(tmp_path / "disk.img", kind)
    container, progress = Container(tmp_path / "tmp", image), tmp_path / "progress"

    def acknowledged() -> int:
        return progress.read_text().count("acknowledged\n")

    with container, progress.open("w") as output:
        container.dr(f"{START} --nodes 1 --partitions 8 --durability {durability}")
        container.run("python", "-c", WRITE_EARLY)
        until(lambda: container.node_status()["unsynced_s"] == 0)
        writer = container.spawn("python", "-c", WRITE_ON, output=output)
        until(lambda: acknowledged() > 50 or writer.poll() is not None)
        container.dr(f"dump {DISK}/dump.ndjson --prefix early:")
        container.path(f"{DISK}/unsynced").write_text("text")
        assert writer.poll() is None, progress.read_text()
        before = acknowledged()
        container.cut_power()
        after = acknowledged()
        time.sleep(1)
    assert acknowledged() <= after + 1, "a disk without power took a write"
    # XFS can report success for the fdatasync that the cut interrupts. After a real cut, no
    # process would hear of that.
    count = max(before, acknowledged() - (kind == "xfs"))
    with container:
        unsynced = container.path(f"{DISK}/unsynced")
        assert not unsynced.exists() or unsynced.read_text() != "text", "the cut lost nothing"
        assert container.path(f"{DISK}/dump.ndjson").read_text().count('"early:') == EARLY
        container.dr(START)
        counts = {"early": EARLY, "late": count, "exact": count}
        lost = json.loads(container.run("python", "-c", COUNT_LOST, json.dumps(counts)))
    print(f"lost {lost} of {counts}")
    assert lost["early"] == lost["exact"] == 0
    assert lost["late"] == 0 or durability != "synced"


def test_new_ext4_volume_holds_a_cluster_until_it_is_deleted(tmp_path: Path) -> None:
    with Container(tmp_path / "tmp", new_image(tmp_path / "disk.img", "ext4")) as container:
        container.dr(f"start carts --data-dir {DISK} --nodes 1 --coordinators 1")
        container.dr("stop carts --yes")
        container.dr("delete-cluster carts --yes")
        assert os.listdir(container.path(DISK)) == ["lost+found"]


def test_only_a_containers_own_image_counts_as_its_disk(tmp_path: Path) -> None:
    own, other = (new_image(tmp_path / name, "ext4") for name in ("own.img", "other.img"))
    with Container(tmp_path / "tmp", own) as container:
        for folder, image, counts in (DISK, own, True), (DISK, other, False), ("/tmp", own, False):
            fd = os.open(container.path(folder), os.O_RDONLY)
            try:
                assert is_mount_of(fd, image) == counts
            finally:
                os.close(fd)
        container._image = other
        with pytest.raises(RuntimeError, match="left alone"):
            container.cut_power()
