"""Dates leases, so that an owner that has restarted can tell how old they are at least.

A lease must not end early because of one wrong clock. So its date is a time on which most machines
agree. A cluster on one machine has only one system clock, and checks it against the uptime.

A date replaces the start of `Content.since`, which earlier releases only compare for equality:

    DATED | wall time in ms (6 bytes), monotonic time in s or SEVERAL_MACHINES (4 bytes)
"""

from typing import NamedTuple

from dynamo_ray.core.membership.cluster_time import TOLERANCE_S, ClusterTime, Reading

DATED = 1 << 47  # no operation id has this bit, because owners refuse ids from the far future
SEVERAL_MACHINES = (1 << 32) - 1


def is_dated(since: bytes) -> bool:
    return int.from_bytes(since[:6]) >= DATED


class LeaseClock(NamedTuple):
    agreed: Reading
    is_one_machine: bool

    @classmethod
    def of(cls, time: ClusterTime) -> LeaseClock | None:
        """Return the clock that dates leases, or None unless most machines agree on the time."""
        agreed = time.agreed()
        return agreed and cls(agreed, time.machines == 1)

    def wall_ms(self, now_ms: int) -> int:
        return now_ms + int(self.agreed.high * 1000)

    def date(self, now_ms: int) -> bytes:
        """Return the date of a lease that was requested before the monotonic time `now_ms`."""
        wall_ms = max(0, self.wall_ms(now_ms) + int(TOLERANCE_S * 1000))
        uptime_s = now_ms // 1000 + 1 if self.is_one_machine else SEVERAL_MACHINES
        return (DATED | wall_ms).to_bytes(6) + uptime_s.to_bytes(4)

    def age_ms(self, since: bytes, now_ms: int) -> tuple[int, bool]:
        """Return a dated lease's least age, and whether the system clock says that it is older."""
        passed_ms = now_ms + int(self.agreed.low * 1000)
        age_ms = max(0, passed_ms - (int.from_bytes(since[:6]) - DATED))
        if not self.is_one_machine:
            return age_ms, False
        uptime_s = int.from_bytes(since[6:10])
        if uptime_s == SEVERAL_MACHINES:
            return 0, True
        # After a reboot that goes unnoticed, the difference is less than the uptime, and so safe.
        has_rebooted = uptime_s > now_ms // 1000 + 1
        proved_ms = now_ms if has_rebooted else max(0, now_ms - uptime_s * 1000)
        return min(age_ms, proved_ms), age_ms > proved_ms + 1000
