"""Makes and restores a backup, and reports on its exact keys."""

from pathlib import Path

from dynamo_ray.admin.backup import create, opened
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.admin.restore_report import ExactRestoreResult
from dynamo_ray.client.async_client import AsyncClient
from tests.support.loopback import Loopback


def ignore(*_: int) -> None:
    pass


async def back_up(cluster: Loopback, client: AsyncClient, where: Path) -> Path:
    backup = await create(client.session, cluster.credentials, str(where), "1.2.3", ignore)
    return where / backup.name


async def restored(
    cluster: Loopback, where: Path, dry_run: bool = False
) -> ExactRestoreResult | None:
    inside = ClusterInternals(cluster.config, cluster.view(), cluster.secrets)
    return (await restore(inside, *opened(str(where)), ignore, dry_run)).exact
