"""The setting that says whether, and up to what size, a cluster follows Ray's machines."""

from dataclasses import dataclass, replace

REPLACE_AFTER_S = 300.0


@dataclass(frozen=True, slots=True)
class AutoscalingSetting:
    """The fields have the names of their keys in CLUSTER.json."""

    follow_machines: float = 0.0
    """The seconds until a lost machine is replaced, if an operator has switched autoscaling on."""
    kept_machines: int = 0
    """The number of machines that the cluster keeps, until an operator chooses otherwise."""
    max_machines: int = 0
    avoid_spot: bool = False

    @property
    def replace_after_s(self) -> float:
        """The seconds until a lost machine is replaced, or 0 for never."""
        return self.follow_machines or REPLACE_AFTER_S * bool(self.kept_machines)

    @property
    def limit(self) -> int:
        """The number of machines beyond which none gets a node, or 0 for no limit."""
        return self.kept_machines or self.max_machines

    def with_options(
        self, follow: float | None, most: int | None, spot: bool | None
    ) -> AutoscalingSetting:
        """Return the setting after a `start` with these options, which are None if not given."""
        new = self if spot is None else replace(self, avoid_spot=not spot)
        if most is not None:
            after_s = self.follow_machines or REPLACE_AFTER_S
            new = replace(new, follow_machines=after_s, kept_machines=0, max_machines=most)
        return new if follow is None else replace(new, follow_machines=follow, kept_machines=0)

    def resized(self, before: int, after: int) -> AutoscalingSetting:
        """Return the setting after an operator's command has changed the number of machines."""
        if not self.kept_machines:
            return self
        kept = after if after < before else max(self.kept_machines, after)
        return replace(self, kept_machines=kept)
