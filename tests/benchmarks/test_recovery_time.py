"""Tests of the benchmark that times a cluster's recoveries."""

import shutil
import subprocess
import sys

import pytest

from benchmarks.questions.recovery_time.client import Pairs
from benchmarks.questions.recovery_time.keyspace import BATCH_KEYS, batches
from benchmarks.questions.recovery_time.table import row_of


def test_sample_of_batches_has_the_values_that_were_written():
    written = list(batches(range(0, 4500, BATCH_KEYS)))
    assert len({key for batch in written for key in batch}) == 4500
    assert list(batches(range(0, 4500, 2 * BATCH_KEYS))) == written[::2]


def test_row_counts_failed_pairs_for_the_latency_but_not_for_the_pace():
    pairs = Pairs([0.5] * 20 + [0.001] * 980, 2.0, 20)
    row = row_of("backup", 3.0, 2.0, 5_000_000, pairs)
    assert row == "| backup | 3.0 | 1.50 | 5 MB | 490 | 500.0 ms | 20 |"


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_benchmark_reports_every_recovery():
    command = [
        sys.executable,
        "-m",
        "benchmarks",
        "recovery_time",
        "--keys",
        "20000",
        "--pairs",
        "50",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0 and done.stdout.count(" ms | ") == 9, done.stdout + done.stderr
