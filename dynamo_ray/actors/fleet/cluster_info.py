"""What a caller must know to reach a cluster, or to start one of its members."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from dynamo_ray.actors.calls.sealing import Key
from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.ray_cluster.scheduling import Environment
from dynamo_ray.actors.ray_state import current_secrets, pool_setting
from dynamo_ray.core.membership.cluster_config import ClusterConfig, config_from
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View, view_from
from dynamo_ray.core.membership.pool import default_pool, serving
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.release import OWN, Release, mismatch
from dynamo_ray.errors import OtherReleaseError
from dynamo_ray.wire.keys import client_token

MemberSpec = dict[str, Any]
"""The first argument of a member's actor. Ray keeps it across upgrades, so its keys must stay."""
RELEASE = "release"  # the key under which a spec or a member's status names its author's release
SEALED = "sealed_secrets"  # takes the place of "secrets" in a spec that travels through Ray


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """A cluster's config, view and secrets: all that is needed to reach it or to start members."""

    config: ClusterConfig
    view: View
    secrets: list[bytes] = field(repr=False)
    node_memory: str = ""
    encrypt: str = ""
    spread_dir: str = ""  # the data directory, if the machines are named by their disks
    ports: str = ""  # the range in which members listen, or "" for any port
    # The `runtime_env` of new members, or None to derive it from the caller's.
    environment: Environment | None = field(default=None, repr=False)

    def member_spec(self) -> MemberSpec:
        """Return the first argument of a new member's actor, which Ray may get only `sealed`."""
        return {
            RELEASE: [*OWN],
            "charter": self.config.to_dict(),
            "secrets": self.secrets,
            "view": self.view.to_rows(),
            "node_memory": self.node_memory,
            "encrypt": self.encrypt,
            "spread_dir": self.spread_dir,
            "ports": self.ports,
        }

    @property
    def has_machines(self) -> bool:
        """Whether the nodes are on named machines. Otherwise all members run on Ray's head."""
        return bool(self.spread_dir) or any(node.machine for node in self.config.members)

    @property
    def token(self) -> str:
        return client_token(self.secrets[0])

    @property
    def host(self) -> str:
        return [*serving(self.view), *self.view.nodes().values()][0].host

    @property
    def addresses(self) -> list[str]:
        records = [*serving(self.view), *self.view.nodes().values()]
        return [f"{record.host}:{record.port}" for record in records]


def sealed(spec: MemberSpec, key: Key) -> MemberSpec:
    rest = {name: value for name, value in spec.items() if name != "secrets"}
    return rest | {SEALED: current_secrets.sealed(spec["secrets"], key)}


def opened(spec: MemberSpec, key: Key) -> MemberSpec:
    return spec | {"secrets": current_secrets.opened(spec[SEALED], key)}


def info_from(spec: Mapping[str, Any]) -> ClusterInfo:
    """Build a ClusterInfo from a member spec."""
    config, view = config_from(spec["charter"]), view_from(spec["view"])
    config = replace(config, deployment_id=spec.get("deployment_id", b""))
    rest = (spec[name] for name in ("node_memory", "encrypt", "spread_dir", "ports"))
    return ClusterInfo(config, view, spec["secrets"], *rest)


def release_in(spec_or_status: Mapping[str, Any]) -> Release:
    return Release(*spec_or_status.get(RELEASE, ()))


def check_cluster_release(release: Release, who: str = "this program") -> None:
    """Raise OtherReleaseError unless this process can work with a cluster that runs `release`."""
    if not OWN.works_with(release):
        raise OtherReleaseError(mismatch(release, OWN, who))


def known_machines(info: ClusterInfo) -> list[Machine]:
    """Return the machines that are set up to host storage nodes and that currently respond."""
    if not info.has_machines:
        return []
    return placement.named_disks(info.spread_dir) if info.spread_dir else placement.machines()


def default_homes(info: ClusterInfo) -> dict[str, str]:
    """Return the machine of each coordinator in the default pool, which has one for each node."""
    nodes = placed(info.config, info.view).ring.members
    return default_pool(nodes, info.config.nodes_per_machine)


def coordinator_homes(info: ClusterInfo) -> dict[str, str]:
    """Return each coordinator's assigned machine, or {} if coordinators are scaled by hand."""
    return default_homes(info) if pool_setting.is_automatic(info.config.cluster_id) else {}


def row_of(member: Member) -> list[Any]:
    """Return a node's entry in the ring as the plain list that its actor takes."""
    return [member.node, member.name, member.zone, member.weight, member.machine]
