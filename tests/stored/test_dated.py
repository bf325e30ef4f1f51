"""Tests that the dates of leases and the floor of version numbers survive in stored data.

`dated/` is `cutoff/` after a restore, and after puts of `soon` for 20 s and `late` for 95 years.
"""

import shutil
from pathlib import Path

import pytest

from dynamo_ray.admin.backup import listing
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.exact.content import lifetime_of
from dynamo_ray.core.exact.lease_dates import LeaseClock
from dynamo_ray.core.exact.version_floors import TIMED_VERSIONS
from dynamo_ray.core.membership.cluster_time import Reading
from tests.stored.reading import get_exact_when_available
from tests.support.loopback import Loopback
from tests.support.loopback import run_for_real as run

FOLDER = Path(__file__).parent / "dated"


@pytest.mark.extended
def test_stored_lease_has_its_date_and_new_versions_exceed_the_stored_floor(tmp_path: Path) -> None:
    shutil.copytree(FOLDER / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    cluster = Loopback(stored.folder, nodes=3)
    cluster.config, cluster.secrets = stored.config, stored.secrets
    backup = listing(str(FOLDER / "backups"))[0].backup
    assert backup is not None and backup.exact_watermark > TIMED_VERSIONS

    async def scenario() -> None:
        async with cluster:
            client = await cluster.connect(timeout_s=10)
            assert (await get_exact_when_available(client, ["late"]))["late"].value == b"v"
            assert (await client.exact.put("kept", b"new")).version > backup.exact_watermark
            register = cluster.nodes["n1"].node.exact.acceptor.register(0, b"late")
            since, now_ms = lifetime_of(register.content)[1], backup.origin.created_ms + 60_000
            assert 59_000 < LeaseClock(Reading(0, 0), False).age_ms(since, now_ms)[0] < 61_000

    run(scenario())
