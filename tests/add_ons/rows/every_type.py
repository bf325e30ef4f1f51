"""A table with a column of each type."""

from datetime import date, time
from decimal import Decimal
from uuid import UUID

import numpy as np
import pyarrow as pa
from ray.data.extensions import ArrowTensorArray, ArrowVariableShapedTensorArray

DAY = date(2026, 3, 4)
CUBE = np.arange(12, dtype="float32").reshape(3, 2, 2) / 10
EVERY = pa.table(
    {
        "id": pa.array([1, 2, 3], pa.int32()),
        "large": pa.array([2**64 - 1, None, 0], pa.uint64()),
        "flag": [True, None, False],
        "text": ["2026-03-04", None, ""],
        "blob": [b"\xff", None, b""],
        "digest": pa.array([b"ab", None, b"\0\0"], pa.binary(2)),
        "day": [DAY, None, date.min],
        "seen": pa.array([1_792_891_800_000_001, None, -1], pa.timestamp("us", "Europe/Berlin")),
        "fine": pa.array([1_700_000_000_123_456_789, None, -1], pa.timestamp("ns")),
        "clock": pa.array([time(1, 2, 3), None, time()], pa.time32("ms")),
        "span": pa.array([-1, None, 10**15], pa.duration("ns")),
        "price": pa.array([Decimal("1.50"), None, Decimal("9" * 30)], pa.decimal128(32, 2)),
        "half": pa.array(np.array([0.1, 1, 2], "float16")),
        "vector": pa.array([[0.1, None, 7.038531e-26, 1e-45], None, []], pa.list_(pa.float32())),
        "pair": pa.array([[1, 2], [0, None], [3, 4]], pa.list_(pa.int8(), 2)),
        "nested": [{"days": [DAY], "n": 0.1}, None, {"days": None, "n": None}],
        "map": pa.array([[(1, DAY)], None, []], pa.map_(pa.int64(), pa.date32())),
        "category": pa.array(["a", None, "a"]).dictionary_encode(),
        "uuid": pa.array([UUID(int=7).bytes, None, bytes(16)], pa.uuid()),
        "nothing": pa.nulls(3),
        "tensor": ArrowTensorArray.from_numpy(CUBE),
        "arrow": pa.FixedShapeTensorArray.from_numpy_ndarray(CUBE),
        "ragged": ArrowVariableShapedTensorArray.from_numpy([CUBE[0], CUBE[1, :1], CUBE[2]]),
    }
)
