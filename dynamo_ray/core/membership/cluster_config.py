"""The cluster config: a cluster's id, name, settings and first storage nodes.

Every member receives the cluster config at startup, so no central service has to provide it. Only
the settings can change. The initial ring is computed from the cluster config (Dynamo §4.2).
"""

from dataclasses import asdict, dataclass, field, replace
from typing import Any

from dynamo_ray.core.membership.ring import Member, Ring, claim
from dynamo_ray.core.settings import PER_KEY, Settings, settings_from

FORMAT = 3  # format 2 added each member's machine, and 3 the setting `redis_consistency`
# The id of a cluster that began as a copy of a data directory is its original's, with more bytes.
ID_BYTES, COPY_BYTES = 16, 8


class ClusterConfigError(ValueError):
    """Raised when a cluster config is invalid or too new, or does not list a requested node."""


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """A cluster's id, name, settings and first nodes.

    `nodes_per_machine` is the number of storage nodes that the operator requested for each machine,
    as text: a number, "cores" for one node per core, or "" if none was requested. `revision` counts
    the changes of the settings. `deployment_id` tells a running cluster from a running copy of its
    files (wire/deployments.py), so `to_dict` leaves it out.
    """

    cluster_id: bytes
    name: str
    settings: Settings
    members: tuple[Member, ...]
    nodes_per_machine: str = ""
    revision: int = 0
    deployment_id: bytes = field(default=b"", compare=False, repr=False)

    def with_settings(self, settings: Settings) -> ClusterConfig:
        if settings == self.settings:
            return self
        return replace(self, settings=settings, revision=self.revision + 1)

    def ring(self) -> Ring:
        return claim(self.members, self.settings.partitions, self.settings.n)

    def member(self, name: str) -> Member:
        for member in self.members:
            if member.name == name:
                return member
        known = ", ".join(member.name for member in self.members)
        raise ClusterConfigError(
            f"the config of cluster {self.name!r} lists no node named {name!r}; choose from {known}"
        )

    def to_dict(self) -> dict[str, Any]:
        each = {"nodes_per_machine": self.nodes_per_machine} if self.nodes_per_machine else {}
        return {
            "format": FORMAT,
            "cluster_id": self.cluster_id.hex(),
            "name": self.name,
            "settings": self.settings.to_dict(),
            "members": [{**asdict(one), "node": one.node.hex()} for one in self.members],
            **each,
            "revision": self.revision,
        }


# The pickles of earlier releases lack the last fields, which then get their defaults.
ClusterConfig.__setstate__ = lambda self, state: self.__init__(*state)  # type: ignore[attr-defined]


def data_id(cluster_id: bytes) -> bytes:
    """Return the id in the files of a cluster's nodes, which a copy shares with its original."""
    return cluster_id[:ID_BYTES] if len(cluster_id) == ID_BYTES + COPY_BYTES else cluster_id


def config_from(data: dict[str, Any]) -> ClusterConfig:
    """Build a ClusterConfig from the output of `ClusterConfig.to_dict`.

    Raises ClusterConfigError if a field is missing or invalid, or the format is too new.
    """
    name = data.get("name", "?") if isinstance(data, dict) else "?"
    try:
        if data["format"] > FORMAT:
            raise ClusterConfigError(
                f"the config of cluster {name!r} has format {data['format']}, but this release"
                f" reads only formats up to {FORMAT}; upgrade dynamo-ray"
            )
        members = tuple(
            Member(
                bytes.fromhex(m["node"]), m["name"], m["zone"], m["weight"], m.get("machine", "")
            )
            for m in data["members"]
        )
        # A CLUSTER.json of 0.11 or earlier lacks this setting. If its Redis port is open, programs
        # may rely on `per_key`, which was the only behaviour. Otherwise it gets the default.
        former = {"redis_consistency": PER_KEY} if data.get("redis_port") else {}
        settings = settings_from(former | data["settings"])
        each = str(data.get("nodes_per_machine", ""))
        cluster_id, revision = bytes.fromhex(data["cluster_id"]), int(data.get("revision", 0))
        return ClusterConfig(cluster_id, data["name"], settings, members, each, revision)
    except (KeyError, TypeError, AttributeError) as error:
        raise ClusterConfigError(
            f"the config of cluster {name!r} is corrupt: a field is missing or invalid ({error});"
            " if the file CLUSTER.json was edited, undo the edit"
        ) from error
