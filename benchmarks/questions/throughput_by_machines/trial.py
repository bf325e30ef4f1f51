"""The options of a run and the printing of tables, shared by all sections."""

from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.questions.throughput_by_machines.load import UNIFORM
from benchmarks.questions.throughput_by_machines.meters import Meter, Prices


@dataclass(frozen=True)
class Trial:
    prices: Prices
    machines: Sequence[int] = ()  # if empty, each section uses its own sizes
    clients: int = 4  # on each machine, at full load
    callers: int = 16  # in each client, at full load
    operations: int = 10_000  # the fewest that a figure rests on
    seed: int = 1
    meter_type: type[Meter] | None = None  # if None, each section uses its own
    seconds: float = 0.0  # the shortest virtual time that a figure at full load rests on
    load: str = UNIFORM

    def sizes(self, *default: int) -> Sequence[int]:
        return self.machines or default

    def meter(self, default: type[Meter]) -> Meter:
        return (self.meter_type or default)(self.prices)


def print_head(*columns: str) -> None:
    print_row(*columns)
    print("|---" * len(columns) + "|")


def print_row(*cells: object) -> None:
    print("| " + " | ".join(map(shown, cells)) + " |", flush=True)


def shown(cell: object) -> str:
    if isinstance(cell, float):
        return f"{cell:,.0f}" if cell >= 100 else f"{cell:.3g}"
    return f"{cell:,}" if isinstance(cell, int) else str(cell)
