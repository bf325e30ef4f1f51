"""The store, in virtual time. `test_saver.py` covers what differs for a blocking client."""

import asyncio

import pytest
from langgraph.store.base import GetOp, InvalidNamespaceError, PutOp
from langgraph.store.memory import InMemoryStore

from dynamo_ray import BadRequestError, KeyTooLargeError, ValueTooLargeError
from dynamo_ray.langgraph import DynamoRayStore
from dynamo_ray.langgraph.matching import matches_filter
from tests.langgraph.harness import intercept, record_requests, serving
from tests.server.loopback import run

NAMESPACES = [("a",), ("a", "b"), ("a", "b", "c"), ("a/b",), ("ab",), ("a", "!x"), ("ü%2F", "b")]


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


def test_searches_and_listings_agree_with_the_store_in_memory(with_store):
    puts = [
        PutOp(namespace, key, {"n": number, "tags": [key], "about": {"depth": len(namespace)}})
        for namespace in NAMESPACES
        for number, key in enumerate(["b", "b/c", "!x"])
    ]
    filters = [None, {"n": 1}, {"n": {"$gte": 1, "$ne": 2}}, {"about": {"depth": {"$lt": 2}}}]
    filters += [{"tags": ["b"]}, {"missing": None}, {"missing": 1}]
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


@pytest.mark.parametrize(
    ("value", "operand", "expected"),
    [
        (2, 1, True),
        ("10", 9, True),
        ("2026-02", "2026-01", True),
        (None, 1, False),
        ("x", 1, False),
    ],
)
def test_ordering_in_a_filter_never_raises(value, operand, expected):
    assert matches_filter({"v": value}, {"v": {"$gt": operand}}) is expected


def test_batch_reads_first_and_keeps_the_last_write_and_the_creation_time(with_store):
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


def test_put_that_is_overtaken_is_repeated(with_store):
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


def test_item_lives_for_its_lifetime_after_the_last_read_that_refreshes(with_store):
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


def test_search_reads_only_its_page_and_a_filter_only_up_to_the_limit(with_store):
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


def test_what_the_store_cannot_do_is_rejected(with_store):
    async def scenario(store):
        for error, message, call in [
            (NotImplementedError, "no semantic search", store.asearch((), query="cats")),
            (BadRequestError, r"operator '\$in'", store.asearch((), filter={"a": {"$in": []}})),
            (BadRequestError, "0 or more", store.asearch((), limit=-1)),
            (TypeError, "not a JSON object", store.aput(("a",), "k", {"v": {1}})),
            (TypeError, "not a JSON object", store.aput(("a",), "k", {"v": float("nan")})),
            (BadRequestError, "minutes", store.aput(("a",), "k", {}, ttl=0)),
            (InvalidNamespaceError, "empty", store.abatch([PutOp(("",), "k", {})])),
            (KeyTooLargeError, "1024", store.aput(("a",), "k" * 2000, {})),
            (ValueTooLargeError, "limit", store.aput(("a",), "k", {"v": "x" * 2**20})),
        ]:
            with pytest.raises(error, match=message):
                await call
        assert await store.asearch(()) == []
        lenient = DynamoRayStore(store._connection.client, ignore_query=True)
        assert await lenient.asearch((), query="cats") == []

    with_store(scenario)
