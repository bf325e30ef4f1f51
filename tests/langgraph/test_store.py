"""The store, in virtual time. `test_saver.py` covers what differs for a blocking client."""

import asyncio
import dataclasses
import enum
import random
from collections import OrderedDict
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from langchain_core.messages import AIMessage
from langgraph.store.base import GetOp, InvalidNamespaceError, PutOp, SearchOp
from langgraph.store.memory import InMemoryStore

from dynamo_ray import BadRequestError
from dynamo_ray.core.settings import Limits
from dynamo_ray.langgraph import DynamoRayStore, UnreadableDataError, layout
from dynamo_ray.langgraph.matching import matches_filter
from tests.langgraph.harness import ONE_NODE, intercept, record_requests, serving
from tests.support.loopback import run

NAMESPACES = [("a",), ("a", "b"), ("a", "b", "c"), ("a/b",), ("ab",), ("a", "!x"), ("ü%2F", "b")]
NAMESPACES += [("a", "l" * 990), ("a", "l" * 2000, "b"), ("a", "l" * 2000, "c"), ("\ud800" * 400,)]


@pytest.fixture
def with_store(tmp_path):
    def perform(scenario, **options):
        async def with_cluster():
            async with serving(tmp_path) as (_, client):
                await scenario(DynamoRayStore(client, **options))

        run(with_cluster())

    return perform


def names(items):
    return [(item.namespace, item.key) for item in items]


@pytest.mark.extended
def test_searches_and_listings_match_those_of_the_langgraph_in_memory_store(with_store):
    puts = [
        PutOp(namespace, key, {"n": number, "tags": (key,), "about": {"depth": len(namespace)}})
        for namespace in NAMESPACES
        for number, key in enumerate(["b", "b/c", "!x", "", "\0.", "k" * 1100, "k" * 1101])
    ]
    filters = [None, {"n": 1}, {"n": {"$gte": 1, "$ne": 2}}, {"about": {"depth": {"$lt": 2}}}]
    filters += [{"tags": ["b"]}, {"missing": None}, {"missing": 1}, {"$ref": None}]
    patterns = [{}, {"prefix": ("a",)}, {"prefix": ("*", "b")}, {"suffix": ("b", "*")}]
    patterns += [{"max_depth": 1}, {"prefix": ("a",), "suffix": ("c",)}, {"offset": 2, "limit": 3}]

    async def scenario(store):
        model = InMemoryStore()
        model.batch(puts)
        await store.abatch(puts)
        for prefix in [(), *NAMESPACES]:
            for wanted in filters:
                found = await store.asearch(prefix, filter=wanted, limit=99)
                expected = model.search(prefix, filter=wanted, limit=99)
                assert sorted(names(found)) == sorted(names(expected))
                if not prefix:
                    page = await store.asearch(prefix, filter=wanted, offset=2, limit=3)
                    assert page == found[2:5]
        for pattern in patterns:
            assert await store.alist_namespaces(**pattern) == model.list_namespaces(**pattern)

    with_store(scenario)


def random_op(rng):
    namespace = tuple(rng.choices(["a", "ab", "A", "%", "_", "ü/!"], k=rng.randint(1, 2)))
    key, plain = rng.choice(["", "k", "K", "k/1"]), [None, 0, 1, 1.5, True, "", "x", [1], {"x": 1}]
    number = {rng.choice(["$gt", "$gte", "$lt", "$lte", "$eq", "$ne"]): rng.randint(-1, 2)}
    wanted = rng.choice([None, {"n": number}, {"v": rng.choice(plain)}, {"v": {"$ne": "x"}}])
    put = PutOp(namespace, key, {"n": rng.choice([-1, 0, 0.5, 2]), "v": rng.choice(plain)})
    search = SearchOp(namespace[: rng.randint(0, 2)], wanted, 999, query=rng.choice([None, "q"]))
    return rng.choice([put, put, put._replace(value=None), GetOp(namespace, key), search])


def comparable(result):
    if isinstance(result, list):
        return sorted((*comparable(item), item.score) for item in result)
    return result and (result.namespace, result.key, repr(result.value))


@pytest.mark.filterwarnings("ignore:DynamoRayStore has no semantic search")
@pytest.mark.parametrize("seed", range(2))
def test_random_batches_give_the_same_results_as_the_langgraph_in_memory_store(with_store, seed):
    async def scenario(store):
        rng, model = random.Random(seed), InMemoryStore()
        for _ in range(40):
            ops = [random_op(rng) for _ in range(rng.randint(1, 6))]
            found, expected = await store.abatch(ops), model.batch(ops)
            assert list(map(comparable, found)) == list(map(comparable, expected)), ops
        # The store in memory also lists namespaces that are empty or were only read.
        used = {item.namespace for item in model.search((), limit=999)}
        assert await store.alist_namespaces() == sorted(used)
        assert store.index_config is model.index_config

    with_store(scenario)


@pytest.mark.parametrize(
    ("value", "operand", "expected"),
    [
        (2, 1, True),
        ("10", 9, True),
        ("10", "9", True),
        (2**70 + 1, 2**70, True),
        (10**400, 1.0, True),
        ("2026-02", "2026-01", True),
        (None, 1, False),
        ("x", 1, False),
    ],
)
def test_comparison_operators_in_a_filter_never_raise_on_mixed_types(value, operand, expected):
    assert matches_filter({"v": value}, {"v": {"$gt": operand}}) is expected


@dataclasses.dataclass
class Point:
    x: int


class Colour(enum.Enum):
    RED = "red"


def test_unusual_python_values_round_trip_through_the_store(with_store):
    values = [
        *(float("nan"), float("-inf"), -0.0, 2**64, -(10**500), "\ud800\0", b"\xff", (1, (2,), [])),
        *({1: "a", "1": "b", None: 0, (1, 2): 0, 1.5: 0}, {3}, frozenset([(1,)]), Decimal("1.10")),
        *(datetime(2026, 1, 2, tzinfo=UTC), date(2026, 1, 2), UUID(int=7), Point(1), Colour.RED),
        *(AIMessage("hello"), "x" * 2**20, b"x" * 700_000),
    ]

    async def scenario(store):
        for value in values:
            await store.aput(("a",), "k", {"v": value})
            assert repr((await store.aget(("a",), "k")).value) == repr({"v": value})
            found = await store.asearch(("a",), filter={"v": {"$eq": value}})
            assert len(found) == (value == value)
        await store.aput(("a",), "k", OrderedDict(v=OrderedDict(a=10**5000)))
        assert (await store.aget(("a",), "k")).value == {"v": {"a": 10**5000}}
        for plain in ("\ud800", 2**70):
            await store.aput(("a",), "k", {"v": type("Subclass", (type(plain),), {})(plain)})
            assert (await store.aget(("a",), "k")).value == {"v": plain}

    with_store(scenario)


@pytest.mark.extended
def test_large_item_is_replaced_atomically_and_its_old_chunks_are_deleted(with_store, monkeypatch):
    monkeypatch.setattr(layout, "PIECE_BYTES", 1000)

    async def scenario(store):
        async def pieces():
            return await store._connection.keys(b"langgraph/piece/")

        def before_request(number, action):
            other, left = DynamoRayStore(store._connection.client), [number]

            async def hook(name, args, send):
                left[0] -= 1
                if left[0] == -1:
                    await action()
                return await send()

            intercept(other, hook)
            return other

        def put(store, letter):
            return store.aput(("a",), "k", {"v": letter * 2500})

        async def die():
            raise OSError

        await put(store, "a")
        for number in range(6):
            await put(before_request(number, lambda: put(store, "b")), "c")
            item = await before_request(number, lambda: put(store, "d")).aget(("a",), "k")
            assert item.value["v"] in [letter * 2500 for letter in "bcd"]
            with suppress(OSError):
                await put(before_request(number, die), "e")
            assert len(set((await store.aget(("a",), "k")).value["v"])) == 1
            await put(store, "a")
            assert len(await pieces()) == 3
        await store._connection.delete_many((await pieces())[:1])
        with pytest.raises(UnreadableDataError, match="a part of the item 'k' is missing"):
            await store.aget(("a",), "k")
        await store.adelete(("a",), "k")
        assert await pieces() == []

        await store.aput(("a",), "k", {"v": "x" * 2500}, ttl=0.02)
        monkeypatch.setattr("dynamo_ray.langgraph.items.PIECES_OUTLIVE_S", 0.1)
        for _ in range(3):
            await asyncio.sleep(1)
            assert await store.aget(("a",), "k")
        await asyncio.sleep(2)
        assert await pieces() == []

    with_store(scenario)


def test_put_that_was_cancelled_does_not_overwrite_the_next(with_store):
    async def scenario(store):
        delays_s = [1]

        async def delay(name, args, send):
            await asyncio.sleep(delays_s.pop() if delays_s else 0)
            return await send()

        intercept(store, delay)
        with suppress(TimeoutError):
            await asyncio.wait_for(store.aput(("a",), "k", {"v": "cancelled"}), 0.1)
        await store.aput(("a",), "k", {"v": "next"})
        await asyncio.sleep(2)
        assert (await store.aget(("a",), "k")).value == {"v": "next"}

    with_store(scenario)


def test_store_batch_reads_before_it_writes_and_the_last_put_of_a_key_wins(with_store):
    async def scenario(store):
        await store.aput(("a",), "k", {"v": 1})
        await asyncio.sleep(1)
        ops = [PutOp(("a",), "k", None), PutOp(("a",), "k", {}), GetOp(("a",), "k")]
        *_, first = await store.abatch(ops)
        second = await store.aget(("a",), "k")
        assert (first.value, second.value) == ({"v": 1}, {})
        assert first.created_at == second.created_at < second.updated_at
        await store.adelete(("a",), "k")
        assert await store.aget(("a",), "k") is None
        assert await store.alist_namespaces() == []

    with_store(scenario)


def test_put_that_conflicts_with_a_concurrent_write_is_retried(with_store):
    async def scenario(store):
        other, created = DynamoRayStore(store._connection.client), []

        async def overtake(name, args, send):
            if name == "put_many" and not created:
                await other.aput(("a",), "k", {"by": "other"})
                created.append((await other.aget(("a",), "k")).created_at)
            return await send()

        await asyncio.sleep(0.1)
        intercept(store, overtake)
        await store.aput(("a",), "k", {"by": "me"})
        item = await store.aget(("a",), "k")
        assert (item.value, item.created_at) == ({"by": "me"}, created[0])

    with_store(scenario)


def test_reads_renew_an_items_ttl_unless_refresh_ttl_is_false(with_store):
    async def scenario(store):
        for key in ("read", "searched", "peeked"):
            await store.aput((key,), key, {})
        await store.aput(("kept",), "kept", {}, ttl=None)
        requests = record_requests(store)
        await store.aget(("read",), "read")
        assert [name for name, _ in requests] == ["get_many"]
        for _ in range(2):
            await asyncio.sleep(1.15)
            await store.aget(("read",), "read")
            await store.asearch(("searched",))
            await store.aget(("peeked",), "peeked", refresh_ttl=False)
        assert await store.alist_namespaces() == [("kept",), ("read",), ("searched",)]
        await asyncio.sleep(1.5)
        assert await store.alist_namespaces() == [("kept",)]

    with_store(scenario, ttl={"default_ttl": 0.02})


def test_search_fetches_only_the_requested_items_and_fails_if_a_filter_scans_too_many(with_store):
    async def scenario(store):
        await store.abatch(PutOp(("a",), f"{n:03}", {"n": n}) for n in range(150))
        requests = record_requests(store)
        assert [item.key for item in await store.asearch(("a",), offset=7, limit=2)] == [
            "007",
            "008",
        ]
        assert [len(args[0]) for name, args in requests if name == "get_many"] == [2]
        assert len(await store.asearch(("a",), filter={"n": {"$gt": 100}}, limit=5)) == 5
        with pytest.raises(BadRequestError, match="more than 120 items"):
            await store.asearch(("a",), filter={"n": 149})

    with_store(scenario, max_scanned=120)


def test_unsupported_store_operations_are_rejected(with_store):
    async def scenario(store):
        strict = DynamoRayStore(store._connection.client, ignore_query=False)
        with pytest.warns(UserWarning, match="no semantic search"):
            await store.asearch((), query="cats")
        for error, message, call in [
            (NotImplementedError, "no semantic search", strict.asearch((), query="cats")),
            (BadRequestError, r"operator '\$in'", store.asearch((), filter={"a": {"$in": []}})),
            (BadRequestError, "0 or more", store.asearch((), limit=-1)),
            (TypeError, "cannot be stored", store.aput(("a",), "k", {"v": object()})),
            (BadRequestError, "minutes", store.aput(("a",), "k", {}, ttl=0)),
            (InvalidNamespaceError, "empty", store.abatch([PutOp(("",), "k", {})])),
        ]:
            with pytest.raises(error, match=message):
                await call
        assert await store.asearch(()) == []
        lenient = DynamoRayStore(store._connection.client, ignore_query=True)
        assert await lenient.asearch((), query="cats") == []

    with_store(scenario)


def test_long_item_key_is_stored_unshortened_if_it_fits_the_clusters_key_limit(tmp_path):
    settings = dataclasses.replace(ONE_NODE["settings"], limits=Limits(key_bytes=4096))
    key = "k" * 2000
    whole = f"langgraph/item/a/!{key}".encode()

    async def scenario():
        async with serving(tmp_path, ONE_NODE | {"settings": settings}) as (_, client):
            store = DynamoRayStore(client)
            await store.aput(("a",), key, {"n": 1})
            stored = await client.exact.get(whole)
            assert stored.found and (await store.aget(("a",), key)).value == {"n": 1}
            await store.adelete(("a",), key)
            assert await store.asearch(("a",)) == []
            await client.exact.put(layout.shortened(whole), stored.value)
            await store.aput(("a",), key, {"n": 2})
            assert [item.value for item in await store.asearch(("a",))] == [{"n": 2}]

    run(scenario())
