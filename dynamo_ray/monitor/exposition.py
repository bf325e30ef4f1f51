"""Renders a cluster's metrics in the Prometheus text format, version 0.0.4.

Every sample has the label `cluster`, and per-member samples also have `member` and `role`. A member
that is down exports only `dynamo_member_up 0`.
"""

from collections.abc import Iterator
from itertools import accumulate
from typing import Any

from dynamo_ray.core.metrics.families import HISTOGRAM, Family
from dynamo_ray.core.metrics.histogram import BOUNDS, histogram_from
from dynamo_ray.monitor.samples import CLUSTER, KNOWN_FAMILIES, Sample

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_LE = [f'le="{bound!r}"' for bound in BOUNDS] + ['le="+Inf"']
_VALUE_ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})
_HELP_ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n"})


def render_metrics(sample: Sample) -> str:
    return "\n".join(_lines(sample)) + "\n"


def _lines(sample: Sample) -> Iterator[str]:
    common = {CLUSTER: _label("cluster", sample.status.name)}
    for member, role in sample.roles.items():
        common[member] = ",".join((common[CLUSTER], _label("member", member), _label("role", role)))
    numbers = sample.numbers()
    for family in KNOWN_FAMILIES.values():
        series = [
            (common[member], rows)
            for member, of in numbers.items()
            if (rows := of.get(family.name))
        ]
        if series:
            yield f"# HELP {family.name} {family.about.translate(_HELP_ESCAPES)}"
            yield f"# TYPE {family.name} {family.kind}"
        for labels, rows in series:
            for *values, number in rows:
                own = [_label(*pair) for pair in zip(family.labels, values, strict=True)]
                yield from _samples(family, ",".join((labels, *own)), number)


def _samples(family: Family, labels: str, number: Any) -> Iterator[str]:
    if family.kind != HISTOGRAM:
        yield f"{family.name}{{{labels}}} {number}"
        return
    histogram = histogram_from(number)
    for le, count in zip(_LE, accumulate(histogram.counts), strict=True):
        yield f"{family.name}_bucket{{{labels},{le}}} {count}"
    yield f"{family.name}_sum{{{labels}}} {histogram.total_s}"
    yield f"{family.name}_count{{{labels}}} {histogram.count}"


def _label(name: str, value: object) -> str:
    return f'{name}="{str(value).translate(_VALUE_ESCAPES)}"'
