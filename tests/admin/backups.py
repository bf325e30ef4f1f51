"""Makes, changes and restores the backup of a test's cluster."""

from pathlib import Path
from typing import Any

from dynamo_ray.admin.backup import create, opened
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.admin.restore_report import RestoreResult
from dynamo_ray.core.settings import Settings
from dynamo_ray.storage.checksummed import decode_checksummed, encode_checksummed
from tests.support.loopback import Loopback

SMALL = Settings(partitions=8)


def ignore(*_: int) -> None:
    pass


async def back_up(cluster: Loopback, where: Path) -> Path:
    client = await cluster.connect()
    info = await create(client.session, cluster.credentials, str(where), "1.2.3", ignore)
    return where / info.name


async def restored(
    cluster: Loopback, where: Path, dry_run: bool = False, **options: Any
) -> RestoreResult:
    inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
    return await restore(inside, *opened(str(where)), ignore, dry_run, **options)


def rewrite_manifest(where: Path, **changes: Any) -> None:
    file = where / "MANIFEST"
    content = decode_checksummed(file.read_bytes())
    file.write_bytes(encode_checksummed({**content, **changes}))
