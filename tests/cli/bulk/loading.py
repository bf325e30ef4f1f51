"""Reads an input as `load` does, for the tests of its formats."""

import json
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

from cli.bulk.items import Columns, SizeLimits
from cli.bulk.part_files import open_source
from dynamo_ray.client.bulk_write import Item, Refusal


class Loaded(NamedTuple):
    values: dict[str, bytes]
    refused: dict[str, str]
    notes: str

    @property
    def rows(self) -> dict[str, Any]:
        """The values as parsed JSON. Fails if a row was refused."""
        assert not self.refused
        return {key: json.loads(one, parse_float=Decimal) for key, one in self.values.items()}


def loaded(path: Path, key: str | None = "key", value: str | None = None) -> Loaded:
    source = open_source(path, None, Columns(key, value), SizeLimits())
    every = list(source)
    return Loaded(
        {one.key.decode(): one.value for one in every if isinstance(one, Item)},
        {one.where: one.why for one in every if isinstance(one, Refusal)},
        "\n".join(source.notes),
    )


def written(folder: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder
