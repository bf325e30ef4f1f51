"""Compares the size and CPU time of the objects codec with those of bare bytes and of pickle.

    python -m benchmarks object_codec_cost

An array of 1 MB is compared with its bare bytes, which take one copy to encode or decode. A dict
and a dataclass with 768 floats and a time are compared with pickle. The codec and its baseline take
turns for 21 rounds of 100 calls, and the figures are the medians. The control compares the baseline
with itself, to show the noise.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass
from datetime import UTC, datetime
from statistics import median
from time import process_time
from typing import Any

import numpy as np

from benchmarks.harness.arguments import parser_for
from dynamo_ray import Codec, codec

ROUNDS, CALLS = 21, 100
BARE = Codec("bare bytes", np.ndarray.tobytes, lambda data: np.frombuffer(data, "float32").copy())
PICKLE = Codec("pickle", pickle.dumps, pickle.loads)


@dataclass
class Features:
    embedding: np.ndarray
    seen: datetime


def microseconds(call: Any, argument: Any) -> float:
    start = process_time()
    for _ in range(CALLS):
        call(argument)
    return (process_time() - start) / CALLS * 1e6


def compare(label: str, value: Any, ours: Codec[Any], baseline: Codec[Any]) -> None:
    data, baseline_data = ours.encode(value), baseline.encode(value)
    cells = [label, baseline.name, f"{len(data) - len(baseline_data):+} bytes"]
    for one, other in (
        ((ours.encode, value), (baseline.encode, value)),
        ((ours.decode, data), (baseline.decode, baseline_data)),
    ):
        pairs = [(microseconds(*one), microseconds(*other)) for _ in range(ROUNDS)]
        cells.append(
            f"{median(a for a, _ in pairs):.0f} µs, × {median(a / b for a, b in pairs):.2f}"
        )
    print(f"| {' | '.join(cells)} |")


def main() -> None:
    parser_for(__doc__).parse_args()
    array = np.arange(250_000, dtype="float32")
    features = Features(array[:768], datetime.now(UTC))
    print("| value | baseline | size | encode | decode |\n|---|---|---|---|---|")
    compare("array of 1 MB", array, codec("objects"), BARE)
    compare("control: the baseline itself", array, BARE, BARE)
    compare("dict with 768 floats and a time", vars(features), codec("objects"), PICKLE)
    compare("the same as a dataclass", features, codec(Features), PICKLE)


if __name__ == "__main__":
    main()
