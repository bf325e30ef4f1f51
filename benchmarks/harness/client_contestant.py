"""The base class for benchmark contestants that use dynamo_ray's client."""

from collections.abc import Mapping, Sequence

from dynamo_ray.client.async_client import AsyncClient


class Served:
    """Implements the benchmark's operations on an AsyncClient, which a subclass must connect."""

    _client: AsyncClient | None = None

    @property
    def client(self) -> AsyncClient:
        assert self._client is not None
        return self._client

    async def put(self, key: bytes, value: bytes) -> object:
        return await self.client.put(key, value)

    async def get(self, key: bytes) -> bytes | None:
        return (await self.client.get(key)).value

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> object:
        return await self.client.put_many(mapping)

    async def get_many(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        found = await self.client.get_many(keys)
        return [found[key].value for key in keys]
