"""The clocks of a simulated machine, which fall behind while it is frozen or asleep."""

from dataclasses import dataclass


@dataclass(slots=True)
class MachineClocks:
    """How far each clock of one machine has fallen behind. This outlasts its processes."""

    monotonic_lag_s: float = 0.0
    uptime_lag_s: float = 0.0
    """The lag of CLOCK_BOOTTIME, which goes on during a sleep."""
    wall_lag_s: float = 0.0
    is_stopped: bool = False
    """True while the machine is frozen or asleep."""
    is_frozen: bool = False

    def on_woken(self, after_s: float) -> None:
        self.monotonic_lag_s += after_s
        if self.is_frozen:
            self.uptime_lag_s += after_s
            self.wall_lag_s += after_s
        self.is_stopped = self.is_frozen = False

    def correct(self) -> None:
        """Set the system clock forward by the time that it has lost, as a time server does."""
        self.wall_lag_s = 0.0
