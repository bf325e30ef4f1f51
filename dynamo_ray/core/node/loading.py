"""Decides when a node that loads its data returns freed memory, and when it puts partitions off.

A replay goes through the node's history, in which the data may have been larger than at the end.
Up to the node's limit that does no harm, and costs nothing.
"""

# These two, and what one step of a replay takes, must stay below the promised 1.2.
PUT_OFF_RATIO = 1.06
REGROWTH_RATIO = 1.03  # between two attempts to return memory


class LoadingLimit:
    """The memory that a loading process aims at: the node's limit, or its data if that is more.

    All sizes are in bytes. `resident` is the size of the process.
    """

    def __init__(self, bound: int) -> None:
        self._aim = bound
        self._reclaimed_to = 0

    def wants_reclaim(self, resident: int) -> bool:
        return resident > max(self._aim, self._reclaimed_to * REGROWTH_RATIO)

    def on_reclaimed(self, resident: int) -> bool:
        """Take the size after freed memory was returned. Return whether to put partitions off."""
        is_short = resident > self._aim * PUT_OFF_RATIO
        self._reclaimed_to = 0 if is_short else resident
        return is_short

    def on_loaded(self, resident: int, data: int, share: float) -> None:
        """Note that this `share` of a log's partitions is loaded, and that they hold `data`.

        If all of them will exceed the limit, more passes would only take longer.
        """
        self._aim = max(self._aim, int(resident + data / share - data))
