"""A fake of Ray's lookup by name, in which a cluster can take the name of another."""

from unittest.mock import Mock

from dynamo_ray.actors import fleet
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from tests.support.sealing import KEY, use_key

MEMBERS = tuple(Member(bytes([i]) * 8, f"n{i}") for i in range(1, 6))
CONFIG = ClusterConfig(b"c" * 16, "carts", Settings(partitions=16), MEMBERS)


def answer_as(patch, config):
    """Let the name `carts` lead to a member of the cluster `config`, which only says who it is."""
    founding = fleet.ClusterInfo(config, View(), [b"s" * 32]).member_spec()
    actor = Mock(spec=["introduce"])
    actor.introduce.remote.return_value = "the call"
    use_key(patch)
    patch.setattr(
        fleet.registry, "member_names", lambda _, role: ["c1"] * (role == fleet.COORDINATOR)
    )
    patch.setattr(fleet.registry, "find", lambda *_: actor)
    patch.setattr("ray.wait", lambda calls, **_: (calls, []))
    patch.setattr("ray.get", lambda call, **_: fleet.cluster_info.sealed(founding, KEY))
