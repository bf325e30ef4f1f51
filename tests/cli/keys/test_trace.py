"""Tests of `--trace`, which shows the nodes that a request reached without changing stdout."""

import pytest

from tests.cli.conftest import Command
from tests.support.loopback import Threaded

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("carts")]


def test_traced_get_shows_owners_and_prints_value(dr: Command, carts: Threaded) -> None:
    assert "mint" in dr("put", "traced", "v", "--trace").err
    found = dr("get", "traced", "--trace")
    assert (found.code, found.out) == (0, b"v")
    for owner in carts.cluster.owners_of(b"traced"):
        assert f"{owner}  fetch" in found.err
    assert max(map(len, found.err.splitlines())) <= 80
    assert "fetch" not in dr("get", "traced").err


def test_trace_is_included_in_json_output(dr: Command) -> None:
    done = dr("put", "traced", "v", "--trace", "--json")
    assert [one["operation"] for one in done.json["traces"]] == ["clock", "put"] and done.err == ""
    assert dr("delete", "traced", "--trace", "--json").json["traces"][1]["operation"] == "delete"
    assert "traces" not in dr("get", "traced", "--json").json


def test_trace_is_shown_for_absent_key(dr: Command) -> None:
    found = dr("get", "never", "--trace")
    assert found.code == 3 and "not found" in found.err and "fetch" in found.err


def test_trace_option_also_works_for_linearizable_keys(dr: Command) -> None:
    assert "operate" in dr("put", "lock", "1", "--exact", "--trace").err
    found = dr("get", "lock", "--exact", "--trace", "--json")
    assert found.json["traces"][0]["operation"] == "exact get" and found.err == ""
    assert "operate" in dr("delete", "lock", "--exact", "--trace").err
