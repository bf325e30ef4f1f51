"""Runs the main benchmark, which compares dynamo_ray with minimal baselines and other stores."""

from __future__ import annotations

import sys

from benchmarks import floor
from benchmarks.store import stores

if __name__ == "__main__":
    floor.main(sys.argv[1:], extra=stores())
