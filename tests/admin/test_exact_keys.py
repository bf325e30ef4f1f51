"""Tests of which linearizable keys a backup or scan reads, given their owners' summaries."""

import asyncio
from types import SimpleNamespace

from dynamo_ray.admin import exact
from dynamo_ray.core.messages.summaries import KeySummary
from dynamo_ray.core.settings import Settings


def test_backup_treats_a_key_as_possibly_live_unless_a_majority_has_its_tombstone(monkeypatch):
    tombstone, promise = KeySummary(b"2", 0, 0), KeySummary(b"", 0, 0)

    async def summaries(*_):
        yield {b"majority": [tombstone] * 2, b"minority": [tombstone], b"never written": [promise]}

    async def keys():
        reader = SimpleNamespace(config=SimpleNamespace(settings=Settings()))
        return [batch async for batch in exact.keys_of(reader, 0)]

    monkeypatch.setattr(exact, "_summaries_of", summaries)
    assert asyncio.run(keys()) == [[b"minority"]]
