"""Tests that the settings in a stored backup's manifest are read.

`backup_settings/` is a backup of one node with `key_bytes=4096` and durability `synced`. It has the
key `k` and one of 2,000 bytes.
"""

from pathlib import Path

import pytest

from dynamo_ray.errors import BackupRefusedError
from tests.admin.test_restore_limits import site_at
from tests.support.loopback import run


def test_stored_backup_is_compared_with_the_target(tmp_path: Path) -> None:
    async def scenario() -> None:
        backup = Path(__file__).parent / "backup_settings"
        async with site_at(tmp_path, backup, durability="written") as site:
            with pytest.raises(BackupRefusedError, match="key_bytes=2000"):
                await site.restore()
            done = await site.restore(prefix=b"k")
            assert done.lacking_settings.keys() == {"durability", "limits.key_bytes"}
            assert (await site.client.get("k")).value == b"v"

    run(scenario())
