"""Keeps the token of a `Cluster` and of its clients out of what Ray pickles.

Ray's libraries, such as Tune, save their pickles in files that everybody can read. Whoever receives
such a pickle through Ray can look the token up there. Python's own `pickle` keeps the token,
because its receiver may have neither Ray nor a profile.
"""

from __future__ import annotations

import copyreg
from dataclasses import replace
from functools import partial
from typing import Any

from dynamo_ray.cluster.connecting.arguments import ConnectArguments
from dynamo_ray.cluster.connecting.locations import locations_of
from dynamo_ray.process.import_hooks import when_imported
from dynamo_ray.profiles.lookup import other_cluster
from dynamo_ray.ray_compat.ray_internals import pickle_with
from dynamo_ray.wire.keys import SECRET_BYTES, client_token

# Earlier releases take this for a revoked token, and so also look up the present one.
LEFT_OUT = client_token(bytes(SECRET_BYTES))


def leave_out(handle_class: type) -> None:
    """Make Ray pickle the handles of this class, and their clients, without their tokens."""
    for kind, reduce in ((handle_class, _reduce_handle), (ConnectArguments, _reduce_arguments)):
        when_imported("ray", partial(pickle_with, kind, reduce))


def look_up(name: str, cluster_id: str) -> str:
    """Return a cluster's token from Ray or its profile. Raises ClusterNotFoundError."""
    arguments = ConnectArguments(name)
    if arguments.redirected:  # every client then gets the token of the test's cluster
        return LEFT_OUT
    for location in locations_of(arguments):
        if location.cluster_id == cluster_id:
            return location.token
    raise other_cluster(name)


def _reduce_handle(handle: Any) -> tuple[Any, ...]:
    state = vars(handle) | {"token": LEFT_OUT}
    return copyreg.__newobj__, (type(handle),), state  # type: ignore[attr-defined]


def _reduce_arguments(arguments: ConnectArguments) -> Any:
    is_of_handle = arguments.name is None or arguments.address is None  # a dataset's have both
    if arguments.origin and is_of_handle and not arguments.redirected:
        arguments = replace(arguments, name=arguments.origin[0], address=None, token=None)
    return arguments.__reduce_ex__(2)
