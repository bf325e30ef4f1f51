"""Tests of value classes: equality by type and fields, and immutability enforced by mypy."""

import subprocess
import sys
from pathlib import Path

import pytest

from dynamo_ray.core.messages.messages import Fetched, Minted, Refused
from dynamo_ray.core.values import value

ROOT = Path(__file__).resolve().parents[2]
CHANGED = """
from dynamo_ray.core.messages.messages import Refused

refused = Refused(1, "why")
refused.code = 2
"""


@value
class Pair:
    left: int
    right: int = 0


def test_value_objects_are_equal_if_their_class_and_fields_are() -> None:
    assert Pair(1) == Pair(1, 0) != Pair(1, 1)
    assert hash(Pair(1)) == hash(Pair(1, 0))
    assert Fetched([None], True) != Minted([None], True)
    assert Refused(1).text == ""
    assert repr(Pair(1, 2)) == "Pair(left=1, right=2)"


def test_value_object_refuses_new_attributes() -> None:
    with pytest.raises(AttributeError):
        Pair(1).other = 2  # type: ignore[attr-defined]


@pytest.mark.extended
def test_type_checker_rejects_assignment_to_a_field_of_a_value_object(tmp_path: Path) -> None:
    """Run mypy with the directory and options of `make lint`, so that its cache is reused."""
    changed = tmp_path / "changed.py"
    changed.write_text(CHANGED)
    result = subprocess.run(
        [sys.executable, "-m", "mypy", str(changed)],
        cwd=ROOT,
        env={"PATH": ""},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert result.returncode == 1, result.stdout + result.stderr
    assert 'Property "code" defined in "Refused" is read-only' in result.stdout
