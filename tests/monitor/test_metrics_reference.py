"""Checks that docs/reference/metrics.md lists exactly the exported metrics."""

from __future__ import annotations

from pathlib import Path

from dynamo_ray.monitor.samples import KNOWN_FAMILIES

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/metrics.md"
BEGIN, END = "<!-- metrics:begin -->\n", "<!-- metrics:end -->"


def table() -> str:
    """Return the Markdown table of all metric families for docs/reference/metrics.md."""
    lines = ["| metric | type | labels | meaning |", "|---|---|---|---|"]
    for family in KNOWN_FAMILIES.values():
        labels = ", ".join(f"`{label}`" for label in family.labels)
        lines.append(f"| `{family.name}` | {family.kind} | {labels} | {family.about} |")
    return "\n".join(lines) + "\n"


def test_metrics_page_lists_all_exported_metrics() -> None:
    """To regenerate the table, run `python -m tests.monitor.test_metrics_reference`."""
    assert table() == PAGE.read_text("utf-8").partition(BEGIN)[2].partition(END)[0]


if __name__ == "__main__":
    before, _, rest = PAGE.read_text("utf-8").partition(BEGIN)
    PAGE.write_text(before + BEGIN + table() + END + rest.partition(END)[2], "utf-8")
