"""LangGraph's conformance suite for checkpointers, with both kinds of client."""

import asyncio

import pytest
from langgraph.checkpoint.conformance import checkpointer_test, validate

import dynamo_ray
from dynamo_ray.langgraph import DynamoRaySaver
from dynamo_ray.langgraph.threads import paging
from tests.langgraph.harness import new_prefix


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("kind", ["Client", "AsyncClient", "AsyncClient, all in pages and pieces"])
def test_conformance_suite_passes(kind, client, address, monkeypatch):
    if "pages" in kind:
        for limit, size in {"INLINE_BYTES": 100, "FLUSH_BYTES": 1, "RETAINED_BYTES": 0}.items():
            monkeypatch.setattr(paging, limit, size)

    @checkpointer_test(name=kind)
    async def savers():
        if kind == "Client":
            yield DynamoRaySaver(client, prefix=new_prefix())
        else:
            async with await dynamo_ray.connect_async(**address) as async_client:
                yield DynamoRaySaver(async_client, prefix=new_prefix())

    results = asyncio.run(validate(savers)).results.values()
    assert not [failure for result in results for failure in result.failures]
    assert all(result.detected for result in results)
    assert sum(result.tests_passed for result in results) >= 81
