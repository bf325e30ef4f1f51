"""Builds a server's replies to clients that poll for the cluster's membership view."""

from __future__ import annotations

import json
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View

DIGEST_BYTES = 16


class ViewReplies:
    """Caches the encoded membership view, and sends it only to clients whose copy is outdated."""

    def __init__(self, config: ClusterConfig, token_ids: Sequence[bytes] = ()) -> None:
        self._rotation = (token_ids,) if token_ids else ()
        self._config_json = json.dumps(config.to_dict())
        self._config_digest = blake2b(self._config_json.encode() + b"".join(token_ids)).digest()
        self._view: View | None = None
        self._rows: list[Any] = []

    def reply(self, request: Sequence[Any], view: View, buckets: bytes) -> tuple[Any, ...]:
        """Return the encoded membership view and config, or () if the client's copy is current.

        This works like an HTTP ETag. `request` is empty, or holds the tag of the client's copy. The
        current tag is computed from the config and `buckets`, a precomputed hash of `view`. It is
        appended to the reply unless `request` is empty. While the secret changes, the ids of the
        valid client tokens follow it, beginning with the one to use.
        """
        digest = blake2b(self._config_digest + buckets, digest_size=DIGEST_BYTES).digest()
        if request and request[0] == digest:
            return ()
        if view is not self._view:
            self._view, self._rows = view, view.to_rows()
        whole = self._rows, self._config_json
        return (*whole, digest, *self._rotation) if request else whole
