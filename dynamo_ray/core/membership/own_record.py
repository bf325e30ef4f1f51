"""Keeps a member's own record ahead of those that its earlier processes have left in the view."""

from dynamo_ray.core.membership.membership import MemberRecord, View


class OwnRecord:
    """A member's membership record, and whether the member still defends it.

        no record ──on_join──► joining ──most nodes have answered its gossip──► joined

    While the member is joining, a greater record of it is taken for that of an earlier process
    whose clock was ahead, and is refuted. Afterwards, a greater record is a successor's.
    """

    def __init__(self, me: bytes) -> None:
        self.record: MemberRecord | None = None
        self.is_joining = False
        self._me = me
        self._answered: set[bytes] = set()  # the nodes that have answered since `on_join`
        self._refutations = 0

    def on_join(self) -> None:
        self.is_joining = True
        self._answered = set()

    def rival_of(self, record: MemberRecord, view: View) -> MemberRecord | None:
        """Return the record in `view` that overrides `record`, unless this member left by it."""
        known = view.records.get(record.key, record)
        return known if known > record and (known.host or known.member != self._me) else None

    def on_published(self, record: MemberRecord) -> None:
        self.record = record

    def on_learned(self, has_refuted: bool, node_count: int) -> None:
        """Note that the joining member has merged a view, and whether that held a rival."""
        self._refutations += has_refuted
        # Each node may hold another old record, but two processes must not take turns for ever.
        if self._refutations >= node_count:
            self.is_joining = False

    def on_answered(self, node: bytes, node_count: int) -> None:
        if self.is_joining:
            self._answered.add(node)
            self.is_joining = 2 * len(self._answered) <= node_count
