"""Runs the shop of examples/07_shop.py without Ray, while a node dies and the network splits."""

import asyncio
import pickle
import runpy
from contextlib import asynccontextmanager
from decimal import Decimal
from types import SimpleNamespace

import cloudpickle
import pytest

import dynamo_ray
from tests.testing.pages import ROOT

# Ray Serve issues these warnings when it is imported.
pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore::DeprecationWarning:ray")]
PEN, BOOK, LAMP = "Fountain pen", "Dynamo, annotated", "Reading lamp"


@pytest.fixture
def example(dynamo_ray_cluster):
    example = SimpleNamespace(**runpy.run_path(str(ROOT / "examples/07_shop.py")))
    example.load_catalogue("webshop")
    return example


@pytest.fixture
def store(dynamo_ray_cluster):
    with dynamo_ray.connect("webshop", codec="objects", timeout_s=30) as client:
        yield client


@asynccontextmanager
async def replica(example):
    """Create a replica as Serve does, which pickles the class and awaits its constructor."""
    shop = object.__new__(pickle.loads(cloudpickle.dumps(example.Shop)))
    await shop.__init__("webshop")
    async with shop.store, asyncio.timeout(200):
        yield shop


def orders(store):
    placed = [order for _, found in store.exact.scan("orders:") for order in found.value]
    placed.sort(key=lambda order: order["number"])
    return [{name: order[name] for name in ("user", "items", "total")} for order in placed]


def test_shop_sells_each_click_once_while_a_node_dies(example, store, dynamo_ray_cluster):
    async def go_shopping():
        async with replica(example) as one, replica(example) as other:
            sessions = [await one.login(user) for user in ("ada", "bob")]
            clicks = [
                asyncio.ensure_future(shop.choose(session, item, f"click {at}"))
                for at, item in enumerate(("pen", "book", "pen", "lamp", "book", "pen"))
                for session in sessions
                for shop in (one, other)  # the browser sends each click twice
            ]
            await clicks[0]
            dynamo_ray_cluster.kill("n1")
            await asyncio.gather(*clicks)
            numbers = await asyncio.gather(one.checkout(sessions[0]), other.checkout(sessions[0]))
            assert set(numbers) == {1, None}
            assert await (one if numbers[1] else other).checkout(sessions[1]) == 2
            assert await one.bestsellers() == {}
            example.publish_bestsellers(store)
            assert [*(await one.bestsellers()).items()] == [(PEN, 6), (BOOK, 4), (LAMP, 2)]

    asyncio.run(go_shopping())
    bought = {"items": {"pen": 3, "book": 2, "lamp": 1}, "total": Decimal("126.30")}
    assert orders(store) == [{"user": "ada"} | bought, {"user": "bob"} | bought]


def test_both_sides_of_a_split_take_clicks_and_one_takes_orders(example, store, dynamo_ray_cluster):
    async def go_shopping():
        async with replica(example) as large, replica(example) as small:
            session = await large.login("ada")
            await large.choose(session, "book", "before")
            example.publish_bestsellers(store)

            dynamo_ray_cluster.split()
            await large.choose(session, "pen", "large side", 2)
            assert await large.checkout(session) == 1

            dynamo_ray_cluster.switch_side()
            await small.choose(session, "pen", "small side")
            assert await small.bestsellers() == {}
            with pytest.raises(dynamo_ray.UnavailableError):
                await small.checkout(session)

            dynamo_ray_cluster.heal()
            assert await small.checkout(session) == 2
            example.publish_bestsellers(store)
            assert await large.bestsellers() == {PEN: 3, BOOK: 1}

    asyncio.run(go_shopping())
    # The small side's cart still had the book, which must not be ordered again.
    assert [order["items"] for order in orders(store)] == [{"book": 1, "pen": 2}, {"pen": 1}]


def test_shop_refuses_strangers_and_saves_its_sales_after_an_error(example, store, monkeypatch):
    async def time_out(*_, **__):
        raise dynamo_ray.OperationTimeoutError(0, 0, True, "no reply came")

    async def go_shopping():
        async with replica(example) as shop:
            session = await shop.login("ada")
            for who, item, status in ("eve", "pen", 401), (session, "yacht", 404):
                with pytest.raises(example.HTTPException, match=str(status)):
                    await shop.choose(who, item, "refused")
            await shop.choose(session, "pen", "first")
            with monkeypatch.context() as patch:
                patch.setattr(shop.sales, "counts", SimpleNamespace(update=time_out))
                assert await shop.checkout(session) == 1
            while await shop.bestsellers() != {PEN: 1}:  # without another order
                await asyncio.sleep(0.2)
                example.publish_bestsellers(store)
            store.delete("product:pen")
            assert await shop.bestsellers() == {}

    asyncio.run(go_shopping())


@pytest.mark.parametrize("is_late", [False, True])
def test_checkout_that_is_repeated_after_a_time_out_orders_once(
    example, store, monkeypatch, is_late
):
    put, delayed = dynamo_ray.AsyncExactKeys.put, []

    async def timing_out(exact, key, *value, **options):
        if not str(key).startswith("orders:"):
            return await put(exact, key, *value, **options)
        monkeypatch.setattr(dynamo_ray.AsyncExactKeys, "put", put)
        write = put(exact, key, *value, **options)
        delayed.append(write) if is_late else await write
        raise dynamo_ray.OperationTimeoutError(0, 0, True, "no reply came")

    async def go_shopping():
        async with replica(example) as one, replica(example) as other:
            session = await one.login("ada")
            await one.choose(session, "pen", "first")
            monkeypatch.setattr(dynamo_ray.AsyncExactKeys, "put", timing_out)
            with pytest.raises(dynamo_ray.OperationTimeoutError):
                await one.checkout(session)
            await other.choose(session, "book", "second")
            assert await other.checkout(session) == 2
            if is_late:
                with pytest.raises(dynamo_ray.ConditionFailedError):
                    await delayed[0]
            while one.sales.unknown or one.sales.unsaved:
                await asyncio.sleep(0.2)
            example.publish_bestsellers(store)
            assert await one.bestsellers() == {PEN: 1, BOOK: 1}

    asyncio.run(go_shopping())
    expected = [{"pen": 1, "book": 1}] if is_late else [{"pen": 1}, {"book": 1}]
    assert [order["items"] for order in orders(store)] == expected
