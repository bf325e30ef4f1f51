"""The folders in a data directory into which `start` moves what an unfinished first start left."""

import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import mkdtemp

from dynamo_ray.errors import DataDirectoryError
from dynamo_ray.profiles.files import advice_for, sync_folder

PREFIX = "set-aside@"  # no node's name has an @


def folders_in(data_dir: Path) -> list[Path]:
    return sorted(one for one in data_dir.glob(f"{PREFIX}*") if not one.is_symlink())


def move(paths: Sequence[Path], into: Path | None = None) -> Path:
    """Durably move entries of one data directory, in order, into a new folder there. Return that.

    `into` is a folder of an earlier call to use instead.
    """
    data_dir = paths[0].parent
    try:
        # The data directory may be a mount point, out of which nothing can be renamed.
        name = PREFIX + time.strftime("%Y%m%d-%H%M%S-", time.gmtime())
        into = into or Path(mkdtemp(prefix=name, dir=data_dir))
        for path in paths:
            path.rename(into / path.name)
        sync_folder(into)
        sync_folder(data_dir)
    except OSError as error:
        raise DataDirectoryError(
            f"what an unfinished first start has left in {data_dir} cannot be set aside"
            f" ({error.strerror}); {advice_for(error)}"
        ) from error
    return into
