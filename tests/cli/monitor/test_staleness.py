"""Tests of the table and the summary that `dynamo-ray staleness` prints."""

import pytest

from tests.cli.conftest import Command

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("carts")]


def test_staleness_prints_table_and_summary(dr: Command) -> None:
    result = dr("staleness", "--for", "0.3")
    assert result.code == 0
    heads, *rows = result.out.decode().splitlines()[1:]
    assert heads.split() == "AGE R=1 W=1 SEEN R=1 W=2 SEEN R=2 W=1 SEEN".split()
    assert rows[0].split()[:2] == ["0", "ms"]
    assert "With R=2 and W=2 a read shows every write" in result.out.decode()
    assert max(map(len, [heads, *rows[: rows.index("")]])) <= 80


def test_json_output_of_staleness_has_the_probe_count_and_the_predictions(dr: Command) -> None:
    result = dr("staleness", "--for", "0.1", "--json").json
    assert result["probes"] > 0 and {"age_ms", "predicted", "missed"} <= result["table"][0].keys()
