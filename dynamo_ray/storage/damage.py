"""Types that describe damage, such as corrupt or missing files, in a node's data directory.

Damage does not stop a node from starting: the node loads the data that is intact. See the rule
checked-bytes in docs/internals/invariants.md.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from dynamo_ray.storage.codec import Columns

# The values of `Damage.cost`: no data is lost, certain partitions may be incomplete, or any may be.
NOTHING, PARTITIONS, NODE = "nothing", "partitions", "node"


class Damage(NamedTuple):
    """A corrupt or missing part of a file in a data directory, and the data that may be lost."""

    path: str
    start: int
    end: int  # 0 if the whole file is affected
    what: str
    cost: str
    partitions: tuple[int, ...] = ()

    @property
    def consequence(self) -> str:
        if self.cost == NODE:
            return "all partitions of the node are doubted until compared with the other owners"
        if self.cost == PARTITIONS:
            numbers = ", ".join(map(str, self.partitions))
            return f"partition {numbers} is quarantined until compared with the other owners"
        return "no stored data is lost"


class InvalidRecord(NamedTuple):
    """A stored record whose checksum is correct but whose content is invalid."""

    row: int
    reason: str
    partitions: tuple[int, ...]


Validator = Callable[[Columns], Iterable[InvalidRecord]]
