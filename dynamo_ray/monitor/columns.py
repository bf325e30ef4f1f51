"""Compact in-memory storage for time series of metrics.

A *series* is one metric of one member. Its values are stored in columns, with one value per sample.
A counter or gauge has one column for each combination of label values. A histogram has, for each
combination, one column per bucket and one for the sum.
"""

from array import array
from collections.abc import Iterator, Mapping
from typing import Any

SUM = -1  # the pseudo-bucket for a histogram's sum, a counter or a gauge
Series = tuple[str, str]  # family, member
ColumnKey = tuple[tuple[str, ...], int]  # (label values, histogram bucket or SUM)
type Column = array[Any] | float
_INTEGER_TYPES = {"B": 1 << 8, "H": 1 << 16, "I": 1 << 32}  # unsigned array types and their limits


class Block:
    """A block of the metrics history: the values of all metrics from several consecutive polls."""

    __slots__ = ("_columns", "_known", "before", "times")

    def __init__(self, before: float) -> None:
        self.before = before  # time of the previous block's last sample
        self.times = array("d")
        self._columns: dict[Series, dict[ColumnKey, Column]] = {}
        self._known: dict[Series, bytes | bytearray] = {}

    def begin(self, at: float) -> None:
        self.times.append(at)

    def put(self, series: Series, numbers: Mapping[ColumnKey, float]) -> None:
        """Record the latest poll's `numbers` for one metric of one member (`series`)."""
        count = len(self.times)
        known = self._known.setdefault(series, bytearray())
        assert isinstance(known, bytearray)
        known.extend(bytes(count - len(known)))
        known[-1] = 1
        columns = self._columns.setdefault(series, {})
        for place, number in numbers.items():
            if number:
                column = columns.setdefault(place, array("d"))
                assert isinstance(column, array)
                column.extend([0.0] * (count - len(column)))
                column[-1] += number

    def pack(self) -> None:
        """Compress this block of samples, which makes it read-only."""
        alike: dict[bytes, bytes] = {}
        for series in self._known:
            known = self.known(series)
            self._known[series] = alike.setdefault(known, known)
        for columns in self._columns.values():
            for place, column in columns.items():
                columns[place] = _packed(self._padded(column))

    def known(self, series: Series) -> bytes:
        """Return a mask with one byte per poll: 1 if the poll has a value for `series`, else 0."""
        known = self._known.get(series, b"")
        return bytes(known) + bytes(len(self.times) - len(known))

    def columns(
        self, series: Series, label_filter: Mapping[int, str]
    ) -> Iterator[tuple[int, array[Any]]]:
        """Yield (histogram bucket, values over time) for each column of the metric `series`.

        Counters, gauges and histogram sums have no bucket, and use the constant SUM instead.
        `label_filter` selects by label: {0: "get"} requires the first label to be "get".
        """
        for (labels, bucket), column in self._columns.get(series, {}).items():
            if all(labels[index] == value for index, value in label_filter.items()):
                yield bucket, self._padded(column)

    def _padded(self, column: Column) -> array[Any]:
        if isinstance(column, float):
            return array("d", [column]) * len(self.times)
        missing = len(self.times) - len(column)
        return column + array(column.typecode, [0] * missing) if missing else column


def _packed(column: array[Any]) -> Column:
    least, most = min(column), max(column)
    if least == most:
        return float(least)
    if least >= 0 and all(map(float.is_integer, column)):
        for code, bound in _INTEGER_TYPES.items():
            if most < bound:
                return array(code, map(int, column))
    return array("f", column)
