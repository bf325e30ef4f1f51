"""The client library: AsyncClient, the synchronous Client, and their request handling."""

from typing import TYPE_CHECKING

from dynamo_ray.process import lazy_imports

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient

__all__ = ["AsyncClient"]
__getattr__ = lazy_imports.names_from(__name__, {"async_client": __all__})
