"""The refusal of a LangGraph that is older than the extra `langgraph` requires."""

import re

import pytest

from dynamo_ray import BadRequestError
from dynamo_ray.langgraph import DynamoRaySaver, runs
from tests.support.manual import ROOT

pytestmark = pytest.mark.extended


def test_checkpointer_refuses_an_outdated_langgraph_and_says_how_to_upgrade(client, monkeypatch):
    (wanted,) = re.findall(r'"(langgraph>=.*?)"', (ROOT / "pyproject.toml").read_text())
    runs.check_langgraph.cache_clear()
    monkeypatch.setattr(runs.metadata, "version", lambda _: "1.2.0")
    with pytest.raises(BadRequestError, match=f"too old .*; run: pip install '{wanted}'"):
        DynamoRaySaver(client)
