"""Tests of which linearizable keys a backup or scan reads, given their owners' summaries."""

import asyncio
from types import SimpleNamespace

from dynamo_ray.admin import exact
from dynamo_ray.core.messages.summaries import KeySummary
from dynamo_ray.core.scan.listing import Listed
from dynamo_ray.core.settings import Settings


def test_backup_treats_a_key_as_possibly_live_unless_a_majority_has_its_tombstone(monkeypatch):
    tombstone, promise = KeySummary(b"2", 0, 0).to_bytes(), KeySummary(b"", 0, 0).to_bytes()

    async def summaries(*_):
        columns = [tombstone, tombstone, promise], [tombstone, b"", b""]
        yield Listed([b"majority", b"minority", b"never written"], columns, [])

    async def keys():
        reader = SimpleNamespace(config=SimpleNamespace(settings=Settings()))
        return [batch async for batch in exact.keys_of(reader, 0)]

    monkeypatch.setattr(exact, "pages_of", summaries)
    assert asyncio.run(keys()) == [[b"minority"]]
