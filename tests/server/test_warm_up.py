"""Tests that a node does its slow imports at startup and not during its first batch."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from dynamo_ray.storage.codec import warm_up
warm_up()
before = set(sys.modules)
import pyarrow as pa
pa.array([b"x"] * 100, pa.binary())
late = {name.partition(".")[0] for name in set(sys.modules) - before}
assert "pandas" not in late, late
"""


@pytest.mark.extended
def test_first_arrow_batch_after_warm_up_does_not_import_pandas() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=50)
