"""Tests that the section `options` of `call_cost` tries every public option."""

from inspect import getmembers, isfunction, signature
from typing import get_args

import pytest

from benchmarks.questions.call_cost import walk
from benchmarks.questions.call_cost.options import CONNECT, Variant, variants
from dynamo_ray import AsyncClient, connect
from dynamo_ray.client.exact.api import AsyncExactKeys
from dynamo_ray.client.options import ConnectOptions
from dynamo_ray.codecs import CodecName
from dynamo_ray.core.settings import Settings
from tests.support.loopback import Loopback, run

NOT_REPEATED = {"close", "staleness", "usage", "activity", "exact.forget_seen"}
NOT_REPEATED |= {"delete_prefix", "exact.delete_prefix"}
ONLY_FIND_THE_CLUSTER = {("connect", name) for name in ("name", "address", "token")}


def test_walk_has_every_public_option():
    functions = {"connect": connect} | {
        prefix + name: function
        for prefix, owner in (("", AsyncClient), ("exact.", AsyncExactKeys))
        for name, function in getmembers(owner, isfunction)
        if not function.__name__.startswith("_") and prefix + name not in NOT_REPEATED
    }
    public = {("connect", name) for name in ConnectOptions.__annotations__} | {
        (name, one.name)
        for name, function in functions.items()
        for one in signature(function).parameters.values()
        if one.default is not one.empty and one.name != "prefix"
    }
    tried = {(one.place or one.method, one.option) for one in variants()}
    assert public - tried == ONLY_FIND_THE_CLUSTER
    assert {one.sample for one in variants() if one.option == "codec"} > {*get_args(CodecName)}


@pytest.mark.extended
def test_every_call_of_the_walk_succeeds_and_gets_its_option(tmp_path, monkeypatch):
    monkeypatch.setattr(walk, "BATCH", 2)

    async def scenario():
        async with Loopback(tmp_path, 3, 1, Settings(partitions=2)) as cluster:
            client, results = await cluster.connect(), {}
            for variant in (one for one in variants() if one.place != CONNECT):
                step, (call,) = await walk.prepare(variant, client, 1)
                results[variant] = await step(call)
            return results

    results = run(scenario())
    assert results[Variant("exact.add", "", "amount", "5")] == 6
    assert isinstance(results[Variant("get", "with_options", "codec", "utf8")], str)
