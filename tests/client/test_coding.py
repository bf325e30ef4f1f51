"""Tests of clients with a codec, and of the mistakes that new users make with results."""

import asyncio
import json
import os
import pickle
import threading
from dataclasses import make_dataclass
from types import SimpleNamespace

import numpy
import pytest

import dynamo_ray
from dynamo_ray import CONCURRENT, BatchError, ConditionFailedError, DecodeError, WrongTypeError
from tests.client.contract import fresh
from tests.client.kinds import ByAsyncClient, ByClient
from tests.support.loopback import Threaded, run_for_real

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Threaded(tmp_path_factory.mktemp("coding")) as threaded:
        yield threaded


@pytest.fixture
def blocking(cluster):
    where = {"address": cluster.address, "token": cluster.cluster.token}
    with dynamo_ray.connect(**where, codec="json", timeout_s=9) as client:
        yield client


def with_both_clients(*spaces):
    """Run `story(client, raw, key)` with each kind of client. `raw` is `client` without a codec."""

    def decorate(story):
        @pytest.mark.parametrize("space", spaces or ["plain"])
        @pytest.mark.parametrize("kind", [ByAsyncClient, ByClient])
        def test(cluster, kind, space):
            async def scenario():
                client = await kind(cluster)(codec="json", timeout_s=9)
                both = client, client.with_options(codec=bytes)
                try:
                    await story(*(one.exact if space == "exact" else one for one in both), fresh())
                finally:
                    await client.close(0)

            run_for_real(scenario(), 60)

        return test

    return decorate


async def rows_of(scan):
    if hasattr(scan, "__anext__"):
        return [row async for row in scan]
    return await asyncio.to_thread(list, scan)


@with_both_clients("plain", "exact")
async def test_every_client_method_applies_the_codec(client, raw, key):
    for count in range(5):  # later calls take the fast path
        await client.put(key, {"n": count})
        assert (await client.get(key)).value == {"n": count}
        await client.update(key, lambda old: [old["n"]])
        assert (await raw.get(key)).value == b"[%d]" % count
    await client.put_many({key + "a": "text", key + "b": 2.5})
    found = await client.get_many([key + "a", key + "b", key + "c"])
    assert [one.value for one in found.values()] == ["text", 2.5, None]
    assert [one.value for _, one in await rows_of(client.scan(key))] == [[4], "text", 2.5]
    assert len(await rows_of(client.scan(key, values=False))) == 3


@with_both_clients("plain", "exact")
async def test_get_result_is_falsy_only_if_the_key_is_missing(client, raw, key):
    for one, empty in ((client, 0), (raw, b"")):
        assert not await one.get(key)
        await one.put(key, empty)
        assert await one.get(key)
        await one.delete(key)
        assert not (await one.get_many([key]))[key]


@with_both_clients("plain", "exact")
async def test_refused_value_fails_only_its_key(client, raw, key):
    with pytest.raises(WrongTypeError, match="cannot be None"):
        await client.put(key, None)
    with pytest.raises(BatchError) as caught:
        await client.put_many({key: 1, "bad": object(), "none": None})
    assert (caught.value.failures.keys(), [*caught.value.results]) == ({"bad", "none"}, [key])
    assert 'codec("json")' in str(caught.value.failures["bad"])
    with pytest.raises(BatchError) as caught:
        await client.get_many([key, ""])
    assert caught.value.results[key].value == 1


@with_both_clients("plain", "exact")
async def test_undecodable_value_is_reported_with_its_key_and_not_updated(client, raw, key):
    await raw.put(key, b"\xff")
    with pytest.raises(DecodeError, match=f"codec \"json\" cannot decode '{key}'"):
        _ = (await client.get(key)).value
    with pytest.raises(DecodeError):
        await client.update(key, lambda old: 1)
    assert (await raw.get(key)).value == b"\xff"


@with_both_clients("plain", "exact")
async def test_update_raises_and_keeps_the_value_if_its_function_mutates_it_and_returns_none(
    client, raw, key
):
    await client.put(key, ["milk"])
    with pytest.raises(WrongTypeError, match="returned None"):
        await client.update(key, lambda items: items.append("tea"))
    assert (await client.get(key)).value == ["milk"]
    await client.update(key, lambda items: None)
    assert not await client.get(key)


@with_both_clients()
async def test_siblings_and_resolvers_have_decoded_values(client, raw, key):
    for items in (["a", {"b": 1}], ["a", "c"]):
        await client.put(key, items, CONCURRENT, w=3)
    found = await client.get(key)
    assert [one.value for one in found.siblings] == [*found.values] and ["a", "c"] in found.values
    with pytest.raises(dynamo_ray.ConflictError, match=key) as caught:
        _ = found.value
    assert caught.value.siblings == found.siblings
    with pytest.raises(dynamo_ray.ConflictError):
        found.resolved(dynamo_ray.keep_all)
    with pytest.raises(WrongTypeError, match="`return` missing"):
        await client.update(key, lambda old: old, resolver=lambda siblings: None)
    await client.with_options(resolver=dynamo_ray.union_of_sets).update(key, lambda old: old)
    assert sorted((await client.get(key)).value, key=str) == ["a", "c", {"b": 1}]


@with_both_clients()
async def test_siblings_from_a_conflict_error_can_be_passed_to_put_and_to_resolvers(
    client, raw, key
):
    for value in (b"a", b"b"):
        await raw.put(key, value, CONCURRENT, w=3)
    found = await raw.get(key)
    with pytest.raises(dynamo_ray.ConflictError) as caught:
        _ = found.value
    siblings = pickle.loads(pickle.dumps(caught.value)).siblings
    assert dynamo_ray.last_write_wins(siblings) == found.resolved(dynamo_ray.last_write_wins)
    assert siblings == found.values
    await raw.put(key, siblings[0], found.context)
    assert (await raw.get(key)).value == siblings[0]


@with_both_clients()
async def test_error_explains_swapped_value_and_context_arguments(client, raw, key):
    context = (await raw.put(key, b"1")).context
    for one, value in ((raw, b"2"), (client, [2])):
        with pytest.raises(ValueError, match=r"put\(key, value, context\)"):
            await one.put(key, context, value)
    with pytest.raises(dynamo_ray.InvalidContextError, match="read the key again"):
        await raw.put(key + "other", b"2", context)


@with_both_clients("exact")
async def test_codec_decodes_the_value_returned_by_wait_or_by_a_failed_conditional_put(
    exact, raw, key
):
    await exact.put(key, ["first"])
    assert (await exact.wait(key, after=0)).value == ["first"]
    with pytest.raises(ConditionFailedError) as caught:
        await exact.put(key, ["second"], if_absent=True)
    assert caught.value.value == ["first"]
    await raw.put(key + "raw", b"\xff")
    with pytest.raises(ConditionFailedError):
        await exact.delete(key + "raw", if_version=0)
    with pytest.raises(BatchError) as batch:
        await exact.get_many([key, key + "raw"])
    assert batch.value.results[key].value == ["first"]
    assert isinstance(batch.value.failures[key + "raw"], DecodeError)


@with_both_clients()
async def test_codec_is_not_applied_to_counters_deduplication_sets_or_crdt_sets(client, raw, key):
    assert await client.exact.add(key, 2) == 2
    assert await client.exact.first_seen(["a", "a"], name=key) == [True, False]
    if isinstance(client, dynamo_ray.AsyncClient):
        await client.shared_set(key).add("milk")
    else:
        client.client.shared_set(key).add("milk")
    assert dynamo_ray.shared_contents((await raw.get(key)).value) == {"milk"}
    with pytest.raises(DecodeError, match="shared_set"):
        _ = (await client.get(key)).value
    with pytest.raises(WrongTypeError, match="shared set"):
        await client.put(key, 1)


@with_both_clients()
async def test_msgpack_client_refuses_to_count_since_it_would_read_1_as_49(client, raw, key):
    packed = client.with_options(codec="msgpack").exact
    await packed.put(key, 50)  # stored as the digit 2
    with pytest.raises(dynamo_ray.BadRequestError, match="codec=int"):
        await packed.add(key)
    with pytest.raises(dynamo_ray.BadRequestError, match="codec=int"):
        await packed.add_many({key: 1})
    assert (await packed.get(key)).value == 50


def test_value_that_was_changed_in_place_can_be_put_back(blocking):
    blocking.put(key := fresh(), [])
    found = blocking.get(key)
    found.value.append("tea")
    blocking.put(key, found.value, found.context)
    assert blocking.get(key).value == ["tea"]


def test_copied_or_pickled_client_keeps_its_codec(blocking):
    blocking.put(key := fresh(), [1])
    with pickle.loads(pickle.dumps(blocking.with_options(r=3))) as copy:
        assert pickle.loads(pickle.dumps(copy.get(key))).value == [1]


def test_custom_codec_runs_in_the_callers_thread_and_may_be_nondeterministic(blocking):
    threads = set()

    class Salted:
        def encode(self, value):
            threads.add(threading.get_ident())
            return os.urandom(8).hex().encode() + json.dumps(value).encode()

        def decode(self, data):
            threads.add(threading.get_ident())
            return json.loads(data[16:])

    exact, key = blocking.with_options(codec=Salted()).exact, fresh()
    exact.put_many({key: [1]})
    assert [found.value for _, found in exact.scan(key)] == [[1]]
    with pytest.raises(WrongTypeError):
        exact.update(key, list.clear)
    exact.update(key, lambda old: None)
    assert not exact.get(key) and threads == {threading.get_ident()}


def test_reprs_of_results_and_scans_show_decoded_and_shortened_values(blocking):
    def in_notebook(thing):
        texts = []
        thing._repr_pretty_(SimpleNamespace(text=texts.append), False)
        return "".join(texts)

    raw = blocking.with_options(codec=bytes)
    blocking.put_many({f"shown:{at:02}": {"n": at} for at in range(12)})
    raw.put("long", b"x" * 5000)
    blocking.shared_set("set").add("tea")
    assert repr(blocking.get("shown:01")) == "Found({'n': 1})"
    assert repr(blocking.get("long")) == f"Found({b'x' * 60!r}… of 5,000 bytes)"
    assert repr(blocking).endswith("', codec='json')")
    assert "'tea'" in in_notebook(blocking.shared_set("set"))
    rows = blocking.scan("shown:")
    assert in_notebook(rows).endswith("(b'shown:09', Found({'n': 9}))\n  …")
    assert len(list(rows)) == 12


def test_locks_and_langgraph_ignore_the_codec(blocking):
    from dynamo_ray.langgraph.store import DynamoRayStore

    with blocking.exact.lock(key := fresh()), pytest.raises(dynamo_ray.LockBusyError):
        blocking.exact.lock(key, wait_s=0).__enter__()
    DynamoRayStore(blocking).put(("u",), "ada", {"n": 1})
    assert DynamoRayStore(blocking.with_options(codec=bytes)).get(("u",), "ada").value == {"n": 1}


@with_both_clients("plain", "exact")
async def test_update_that_changes_nothing_keeps_a_stored_null(client, raw, key):
    await client.update(key, lambda old: old)
    await raw.put(key, b"null")
    with pytest.raises(WrongTypeError, match="holds a null"):
        await client.update(key, lambda old: old)
    assert (await raw.get(key)).value == b"null"


@with_both_clients("plain", "exact")
async def test_key_that_holds_a_null_is_found(client, raw, key):
    await raw.put(key, b"null")
    assert await client.get(key)
    await client.delete(key)
    assert not await client.get(key)


@with_both_clients("exact")
async def test_failed_condition_shows_the_decoded_value(client, raw, key):
    await client.put(key, {"a": True})
    with pytest.raises(ConditionFailedError, match=r"exists already: \{'a': True\}"):
        await client.put(key, {}, if_absent=True)


def test_error_for_a_dataclass_value_suggests_its_type_as_the_codec(blocking):
    with pytest.raises(WrongTypeError, match="codec=Cart"):
        blocking.with_options(codec=bytes).put("k", make_dataclass("Cart", [])())


def test_union_of_lists_of_arrays_has_each_array_once():
    lists = [numpy.zeros(2), numpy.ones(2)], [numpy.ones(2)]
    union = dynamo_ray.union_of_sets([dynamo_ray.Sibling(one, 0) for one in lists])
    assert [one.tolist() for one in union] == [[0, 0], [1, 1]]


def test_union_of_siblings_deduplicates_equal_dataclasses_but_treats_1_and_true_as_distinct():
    record = make_dataclass("Record", ["scores"])
    lists = [[(one,), record(numpy.array([numpy.nan, 1]))] for one in (1, True)]
    union = dynamo_ray.union_of_sets([dynamo_ray.Sibling(one, 0) for one in lists])
    assert len(union) == 3 and repr(union[::2]) == "[(1,), (True,)]"
