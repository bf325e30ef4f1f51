"""The client library: AsyncClient, the synchronous Client, and their request handling."""

from typing import TYPE_CHECKING

from dynamo_ray.process.lazy_imports import names_from

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient

__all__ = ["AsyncClient"]
__getattr__ = names_from(__name__, {"async_client": __all__})
