"""Holds a member's secrets, and decides which nodes it accepts as its cluster's."""

import os
from collections.abc import Iterable
from dataclasses import replace

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.handshake import EncryptionInfo, Identity
from dynamo_ray.wire.keys import Credentials, key_id, keys_by_id, peer_credentials
from dynamo_ray.wire.tls.encryption import ENVIRONMENT, remember


class MemberSecrets:
    """The cluster's secrets. A member logs in with the first of `accepted`."""

    def __init__(self, config: ClusterConfig, secrets: list[bytes]) -> None:
        self.accepted = secrets
        self.encrypt = os.environ.get(ENVIRONMENT, "")
        self._config = config
        self._deployment_id = config.deployment_id
        if self.encrypt:  # then all members use TLS: skip the first attempt in plaintext
            remember(peer_credentials(secrets[0]), EncryptionInfo(self.encrypt))

    def change(self, secrets: list[bytes]) -> None:
        self.accepted = secrets
        if self.encrypt:
            remember(self.credentials(), EncryptionInfo(self.encrypt))

    def credentials(self) -> Credentials:
        config = self._config
        own = peer_credentials(self.accepted[0], config.cluster_id, config.deployment_id)
        return replace(own, accepts=self._accepts)

    def revoked(self, connections: Iterable[Connection]) -> list[Connection]:
        """Return the connections whose secret is no longer accepted."""
        return _without(self.accepted, connections)

    def old_users(self, connections: Iterable[Connection]) -> list[str]:
        """Return the other side's host for each connection that does not use the first secret."""
        addresses = [connection.address for connection in _without(self.accepted[:1], connections)]
        return [at[0] if isinstance(at, tuple) else "an unknown host" for at in addresses]

    def _accepts(self, node: Identity) -> bool:
        """Return whether a node is this cluster's, and not one of a copy of its data directory."""
        # A coordinator in a client stays with the first that it meets, until it is replaced.
        self._deployment_id = self._deployment_id or node.deployment_id
        return node.deployment_id == self._deployment_id


def _without(secrets: list[bytes], connections: Iterable[Connection]) -> list[Connection]:
    keys = keys_by_id(secrets)
    return [connection for connection in connections if key_id(connection.login.key) not in keys]
