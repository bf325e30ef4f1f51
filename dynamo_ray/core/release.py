"""The release of dynamo_ray, which is defined only here, and the releases that it works with."""

from typing import NamedTuple

VERSION = "0.12.0.dev0"
PROTOCOL = 17
"""The number of the messages that this release speaks. It also speaks those of the number before.

Each minor release raises it by one, or by two if it cannot work with the release before.
"""


class Release(NamedTuple):
    """The release of a member or a program. The defaults stand for one that does not name it."""

    version: str = "0.11 or earlier"
    protocol: int = 0

    def works_with(self, other: Release) -> bool:
        return abs(self.protocol - other.protocol) <= 1


OWN = Release(VERSION, PROTOCOL)


def mismatch(cluster: Release, other: Release, who: str = "this program") -> str:
    """Return the error for a program or machine whose release does not work with the cluster's."""
    names = [one.version for one in (cluster, other)]
    if cluster.version == other.version:
        names = [f"{one.version} (protocol {one.protocol})" for one in (cluster, other)]
    problem = f"the cluster runs dynamo_ray {names[0]} and {who} has {names[1]}"
    if other.protocol < cluster.protocol:
        steps = f"install {cluster.version} there, and start it again"
    else:
        steps = (
            f"run `dynamo-ray stop`, install {other.version} on every machine and in every program,"
            " and run `dynamo-ray start` with the same Ray and data directory"
        )
    return f"{problem}, which cannot work together; {steps}"
