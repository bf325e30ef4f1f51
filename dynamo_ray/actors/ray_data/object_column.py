"""The columns of Ray Data that hold arbitrary Python objects or tensors."""

from collections.abc import Sequence
from typing import Any

import pyarrow as pa


def object_column(objects: Sequence[Any]) -> pa.Array:
    """Return `objects` as a column that Ray Data can combine with columns of any other type."""
    from ray.data.extensions import ArrowPythonObjectArray  # slow to import

    return ArrowPythonObjectArray.from_objects(objects)


def tensor_type(element: pa.DataType, shape: Sequence[int]) -> pa.DataType:
    """Return the type of a column whose tensors all have one shape."""
    from ray.data.extensions import ArrowTensorTypeV2

    return ArrowTensorTypeV2(tuple(shape), element)


def ragged_tensor_type(element: pa.DataType, dimensions: int) -> pa.DataType:
    """Return the type of a column whose tensors differ in shape."""
    from ray.data.extensions import ArrowVariableShapedTensorType

    return ArrowVariableShapedTensorType(element, dimensions)
