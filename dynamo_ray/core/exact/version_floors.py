"""Keeps the version numbers of exact keys rising after a restore or `repair accept-loss`.

Nobody knows which numbers were used in the history that was lost, perhaps by another cluster. So
numbers jump to a multiple of the time, which advances faster than any key is written. They stay
below 2^53 for two centuries, so that JSON and Lua do not round them.

A partition's *floor* is a number that each later write exceeds. It is stored as the version of the
GC watermark, which owners of every release log, transfer and recover.
"""

VERSIONS_PER_MS = 1 << 10
VERSION_GAP = 1 << 40  # more versions than can be used between a backup and a restore
TIMED_VERSIONS = 1 << 49  # only a jump to the time reaches this
FLOOR_STEP = 1 << 16  # floors are multiples of this, so that few removals of keys move them
MAX_LEAD_MS = 60_000


def floor_of(watermark: int) -> int:
    """Return the floor of a partition, given the version of its GC watermark."""
    return watermark - watermark % FLOOR_STEP if watermark >= TIMED_VERSIONS else 0


def jumped(version: int, wall_ms: int) -> int:
    """Return a number above all that can have followed `version` until the time `wall_ms`."""
    # A gap would put the number days ahead of the time, and so above a later jump elsewhere.
    follows_time = TIMED_VERSIONS <= version <= (wall_ms + MAX_LEAD_MS) * VERSIONS_PER_MS
    return max(wall_ms * VERSIONS_PER_MS, version + (FLOOR_STEP if follows_time else VERSION_GAP))


def restored_floor(highest: int, saved_ms: int, wall_ms: int) -> int:
    """Return the floor for restoring a backup from `saved_ms` with versions up to `highest`."""
    # The backup's age tells two restores apart even if its versions are ahead of the time.
    version = jumped(highest + max(0, wall_ms - saved_ms) * VERSIONS_PER_MS, wall_ms)
    return max(TIMED_VERSIONS, version + -version % FLOOR_STEP)


def has_jumped(before: int, after: int) -> bool:
    """Return whether two versions of a rarely written key have a restore or a loss between them."""
    return after >= before + (FLOOR_STEP if before >= TIMED_VERSIONS else VERSION_GAP)
