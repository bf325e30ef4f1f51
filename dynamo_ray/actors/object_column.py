"""A column of Ray Data that holds arbitrary Python objects."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pyarrow as pa


def object_column(objects: Sequence[Any]) -> pa.Array:
    """Return `objects` as a column that Ray Data can combine with columns of any other type."""
    from ray.data.extensions import ArrowPythonObjectArray  # slow to import

    return ArrowPythonObjectArray.from_objects(objects)
