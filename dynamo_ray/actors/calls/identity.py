"""Ties an operation to a cluster's id, because Ray finds actors only by the cluster's name.

A name passes to another cluster once its owner has stopped. Inside `only`, the lookups of fleet/
refuse that other cluster, also in the middle of a long operation. This module does not load Ray.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from dynamo_ray.profiles.lookup import other_cluster

_wanted: ContextVar[tuple[str, str]] = ContextVar("cluster", default=("", ""))


def require(name: str, cluster_id: str) -> None:
    """Let `name` mean only the cluster with this id (in hex), for the rest of this context."""
    _wanted.set((name, cluster_id))


@contextmanager
def only(name: str, cluster_id: str) -> Iterator[None]:
    """Let `name` mean only the cluster with this id (in hex) inside the block."""
    before = _wanted.set((name, cluster_id))
    try:
        yield
    finally:
        _wanted.reset(before)


def check(name: str, ids: Collection[str]) -> None:
    """Raise OtherClusterError if `name` is tied to an id, and `ids` has another."""
    wanted_name, wanted_id = _wanted.get()
    if name == wanted_name and {*ids} - {wanted_id, ""}:
        raise other_cluster(name)
