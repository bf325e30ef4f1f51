"""A cluster with a backup, and later changes that a restore can overwrite."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.backup import opened
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.admin.restore_report import RestoreCounts as Counts
from dynamo_ray.admin.restore_report import RestoreResult
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.settings import Settings
from tests.admin.backups import back_up, ignore
from tests.support.loopback import Loopback, run, until

SMALL = Settings(partitions=4)


class Site:
    """A cluster with a client, and with the backup that was made last."""

    def __init__(self, cluster: Loopback, client: AsyncClient) -> None:
        self.cluster, self.client, self.where = cluster, client, Path()

    async def back_up(self) -> None:
        self.where = await back_up(self.cluster, self.cluster.folder / "backups")

    async def restore(self, dry_run: bool = False, **options: Any) -> RestoreResult:
        inside = ClusterInternals(self.cluster.config, self.cluster.view(), self.cluster.secrets)
        return await restore(inside, *opened(str(self.where)), ignore, dry_run, **options)

    async def predicted(self, **options: Any) -> tuple[Counts, Counts, Counts]:
        """Restore after a dry run, check that both report the same, and return the counts."""
        reports = [await self.restore(dry_run, **options) for dry_run in (True, False)]
        dry, real = [
            (x.ordinary, x.shared, x.exact.counts if x.exact else Counts()) for x in reports
        ]
        assert dry == real
        return real

    async def values(self, key: str) -> set[bytes]:
        return set((await self.client.get(key, r=3, strict=True)).values)

    async def converged(self, *keys: bytes) -> None:
        await until(lambda: not self.cluster.hints() and not self.cluster.differing(keys))


@pytest.fixture
def run_scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    monkeypatch.setattr("dynamo_ray.admin.restore.RETRY_FOR_S", 0.1)

    def tell(scenario: Any, nodes: int = 3, settings: Settings = SMALL) -> None:
        async def with_cluster() -> None:
            async with Loopback(tmp_path, nodes=nodes, settings=settings) as cluster:
                await scenario(Site(cluster, await cluster.connect(timeout_s=20)))

        run(with_cluster())

    return tell


async def make_mistakes(site: Site) -> None:
    """Back up three keys of each kind. Then change one, delete one, and create one."""
    client = site.client
    for name in ("same", "changed", "deleted"):
        await client.put(name, b"good", w=3)
        await client.exact.put(name, b"good")
        await client.shared_set(f"set:{name}").update(["a", "b"])
    await site.back_up()
    for name in ("changed", "later"):
        await client.put(name, b"oops", w=3)
        await client.exact.put(name, b"oops")
        await client.shared_set(f"set:{name}").add("oops")
    await client.shared_set("set:changed").discard("a")
    await client.delete("deleted", w=3)
    await client.exact.delete("deleted")
    await client.shared_set("set:deleted").delete_key()
