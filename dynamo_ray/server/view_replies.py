"""Builds a server's replies to clients that poll for the cluster's membership view."""

import json
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.gossip import differing_buckets, missing_entries, within
from dynamo_ray.core.membership.membership import View

DIGEST_BYTES = 16
KEPT_VIEWS, KEPT_REPLIES = 8, 16


class ViewReplies:
    """Sends a client what its copy of the view lacks. Views are known by their buckets' digests."""

    def __init__(self, config: ClusterConfig, token_ids: Sequence[bytes] = ()) -> None:
        self._rotation = (token_ids,) if token_ids else ()
        self._config_json = json.dumps(config.to_dict())
        self._config_digest = blake2b(self._config_json.encode() + b"".join(token_ids)).digest()
        self._buckets = b""  # of the view at the last request
        self._views: dict[bytes, View] = {}  # those at recent requests, the oldest first
        self._rows: dict[bytes, list[Any]] = {}  # what a client with some view lacks

    def reply(self, request: Sequence[Any], view: View, buckets: bytes) -> tuple[Any, ...]:
        """Return the encoded membership view and config, or () if the client's copy is current.

        This works like an HTTP ETag. `request` is empty, or holds the tag of the client's copy. The
        current tag is computed from the config and `buckets`, a precomputed hash of `view`. It is
        appended to the reply unless `request` is empty. While the secret changes, the ids of the
        valid client tokens follow it, beginning with the one to use.

        A second field in `request` says that the client takes changes. Its tag then holds all of
        `buckets`, so that any member can tell what it lacks.
        """
        if buckets != self._buckets:
            self._buckets, self._rows = buckets, {}
            _keep(self._views, buckets, view, KEPT_VIEWS)
        config: str | None = self._config_json
        if len(request) > 1 and type(theirs := request[0]) is bytes:
            tag, known = self._config_digest[:DIGEST_BYTES] + buckets, theirs[DIGEST_BYTES:]
            known = known if len(known) == len(buckets) else b""
            config = None if theirs[:DIGEST_BYTES] == tag[:DIGEST_BYTES] else config
        else:
            tag = blake2b(self._config_digest + buckets, digest_size=DIGEST_BYTES).digest()
            known = b""
        if request and request[0] == tag:
            return ()
        if known not in self._rows:
            _keep(self._rows, known, self._lacking(known, view).to_rows(), KEPT_REPLIES)
        whole = self._rows[known], config
        return (*whole, tag, *self._rotation) if request else whole

    def _lacking(self, known: bytes, view: View) -> View:
        if known in self._views:
            return missing_entries(self._views[known], view)
        return within(view, differing_buckets(self._buckets, known)) if known else view


def _keep(cache: dict[bytes, Any], key: bytes, item: Any, most: int) -> None:
    cache[key] = item
    if len(cache) > most:
        del cache[next(iter(cache))]
