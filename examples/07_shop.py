"""A shop on Ray Serve that keeps selling while a storage node is killed.

    pip install 'ray[serve]'
    python examples/07_shop.py

The catalogue, the carts and the sales figures are ordinary keys, which stay available on both sides
of a network split. Sessions, orders and the lock are exact keys, on which all replicas of the shop
agree. They need most of their nodes, so only one side of a split can log in and order.
"""

import asyncio
import logging
import secrets
import shutil
import socket
import subprocess
import sysconfig
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from functools import reduce
from pathlib import Path
from typing import Any, NamedTuple

import requests
from fastapi import FastAPI, HTTPException
from pydantic import PositiveInt, TypeAdapter
from ray import serve

import dynamo_ray

api = FastAPI()
CATALOGUE = Path(__file__).with_name("catalogue.csv")
SESSION_S = 3600  # a cart only grows, so each session has a new one
HOURS = 24  # the bestseller list covers this many
RETRY_S = 5
OUTAGE = dynamo_ray.UnavailableError, dynamo_ray.OperationTimeoutError

# --- the catalogue


@dataclass
class Product:
    sku: str
    name: str
    price: Decimal


class Json[T]:
    """A codec that reads the rows of `dynamo-ray load` into a class (docs/reference/values.md)."""

    def __init__(self, kind: type[T]) -> None:
        self.adapter = TypeAdapter(kind)

    def encode(self, value: T) -> bytes:
        return self.adapter.dump_json(value, by_alias=True, round_trip=True, warnings="error")

    def decode(self, data: bytes) -> T:
        return self.adapter.validate_json(data, extra="forbid")


PRODUCTS = Json(Product)  # here, because pydantic cannot inspect a dataclass that Ray has pickled


def load_catalogue(cluster: str) -> None:
    program = shutil.which("dynamo-ray", path=sysconfig.get_path("scripts")) or "dynamo-ray"
    options = ["--key", "sku", "--prefix", "product:", "--cluster", cluster]
    subprocess.run([program, "load", CATALOGUE, *options], check=True, timeout=120)


# --- carts


@dataclass
class Cart:
    clicks: set[tuple[str, str, int]] = field(default_factory=set)  # id, item and count

    def __or__(self, other: Cart) -> Cart:
        return Cart(self.clicks | other.clicks)


def merge_carts(siblings: Sequence[dynamo_ray.Sibling[Cart]]) -> Cart:
    """Merge carts that were changed at the same time, so that each click counts once."""
    return reduce(Cart.__or__, (one.value for one in siblings))


# --- bestsellers, as in docs/using/recipes.md


def this_hour() -> int:
    return int(time.time() // 3600)


def highest(siblings: Sequence[dynamo_ray.Sibling[Counter[str]]]) -> Counter[str]:
    """Merge the totals of one writer. They only rise, so the highest are the latest."""
    return reduce(Counter.__or__, (one.value for one in siblings))


class UnknownOrder(NamedTuple):
    """An order whose put has timed out. It was to replace this `version` of the exact `key`."""

    key: str
    version: int
    items: Counter[str]
    hour: int


class Sales:
    """Counts what one replica sells in each hour, under a key that no other replica writes."""

    def __init__(self, store: dynamo_ray.AsyncClient[Any]) -> None:
        self.counts = store.with_options(resolver=highest)
        self.hour, self.key, self.totals = 0, "", Counter[str]()
        self.unsaved: dict[str, Counter[str]] = {}
        self.unknown: dict[int, UnknownOrder] = {}  # by the order's number
        self.retries = asyncio.create_task(self.keep_saving())

    def count(self, items: Counter[str]) -> None:
        if self.hour != (hour := this_hour()):
            self.hour, self.totals = hour, Counter()
            self.key = f"sales:{hour}:{secrets.token_hex(8)}"
        self.unsaved[self.key] = self.totals = self.totals + items

    async def count_late_orders(self) -> None:
        """Count the orders that were stored although their puts timed out."""
        for number, order in list(self.unknown.items()):
            found = await self.counts.exact.get(order.key)
            # While the key has its old version, the put may still take effect.
            if found.version != order.version or this_hour() > order.hour + 1:
                is_stored = any(one["number"] == number for one in found.value or ())
                if self.unknown.pop(number, None) and is_stored:
                    self.count(order.items)

    async def save(self) -> None:
        try:
            for key, totals in list(self.unsaved.items()):
                await self.counts.update(
                    key, lambda old, new=totals: new | (old or Counter()), ttl_s=HOURS * 3600
                )
                if self.unsaved.get(key) is totals:  # or another request has counted meanwhile
                    del self.unsaved[key]
        except dynamo_ray.DynamoError as error:  # the orders stand, and `keep_saving` tries again
            logging.warning("cannot save the sales yet: %s", error)

    async def keep_saving(self) -> None:
        while True:
            await asyncio.sleep(RETRY_S)
            with suppress(dynamo_ray.DynamoError):  # the next round reads them again
                await self.count_late_orders()
            await self.save()


def publish_bestsellers(store: dynamo_ray.Client[Any]) -> None:
    """Add up the totals of all replicas. A real shop lets one task do this every minute."""
    sold = Counter[str]()
    for key, found in store.with_options(resolver=highest).scan("sales:"):
        if int(key.split(b":")[1]) > this_hour() - HOURS:
            sold += found.value
    store.put("bestsellers", sold.most_common(10))


# --- the shop


class Shop:
    async def __init__(self, cluster: str) -> None:  # Serve awaits it in the replica's event loop
        self.store = await dynamo_ray.connect_async(
            cluster, codec="objects", resolver=dynamo_ray.last_write_wins, timeout_s=30
        )
        self.products = self.store.with_options(codec=PRODUCTS)
        self.carts = self.store.with_options(codec=Cart, resolver=merge_carts)
        self.sales = Sales(self.store)

    async def user_of(self, session: str) -> str:
        if len(session) > 64 or not (found := await self.store.exact.get(f"session:{session}")):
            raise HTTPException(401, "please log in")
        return found.value["user"]

    async def product(self, item: str) -> Product:
        if len(item) > 64 or not (product := (await self.products.get(f"product:{item}")).value):
            raise HTTPException(404, "there is no such product")
        return product

    @api.post("/login")
    async def login(self, user: str) -> str:
        session = secrets.token_hex()
        login = {"user": user, "since": datetime.now(UTC)}
        await self.store.exact.put(f"session:{session}", login, ttl_s=SESSION_S)
        return session

    @api.post("/cart")
    async def choose(self, session: str, item: str, click_id: str, count: PositiveInt = 1) -> None:
        with suppress(*OUTAGE):  # take the click anyway, because the checkout checks the session
            await self.user_of(session)
        await self.product(item)
        click = Cart({(click_id, item, count)})  # a request that is sent again has the same id
        await self.carts.update(
            f"cart:{session}", lambda cart: (cart or Cart()) | click, ttl_s=SESSION_S
        )

    @api.post("/checkout")
    async def checkout(self, session: str) -> int | None:
        """Order the clicks that no order has yet. Return its number, or None if there are none."""
        user, key = await self.user_of(session), f"orders:{session}"
        # With the lock, a double click waits instead of failing. Without `wait_s`, requests would
        # pile up in an outage.
        async with self.store.exact.lock(f"checkout:{user}", ttl_s=30, wait_s=60):
            cart = (await self.carts.get(f"cart:{session}", strict=True)).value or Cart()
            found = await self.store.exact.get(key)
            orders, items = found.value or [], Counter[str]()
            clicks = cart.clicks.difference(*(order["clicks"] for order in orders))
            for _, item, count in clicks:
                items[item] += count
            if not items:
                return None
            total = sum([(await self.product(item)).price * items[item] for item in items])
            number = await self.store.exact.add("last-order")
            order = {"number": number, "user": user, "items": dict(items), "total": total}
            # One conditional write places the order and uses up its clicks, so a checkout that is
            # repeated after a time-out cannot order them again.
            orders = [*orders, order | {"clicks": clicks}]
            try:
                await self.store.exact.put(key, orders, if_version=found.version)
            except dynamo_ray.OperationTimeoutError:
                self.sales.unknown[number] = UnknownOrder(key, found.version, items, this_hour())
                raise
            self.sales.count(items)
        await self.sales.save()
        return number

    @api.get("/bestsellers")
    async def bestsellers(self) -> dict[str, int]:
        ranking = (await self.store.get("bestsellers")).value or []
        found = [(await self.products.get(f"product:{item}"), sold) for item, sold in ranking]
        return {product.value.name: sold for product, sold in found if product}


def go_shopping(cluster: dynamo_ray.Cluster, port: int) -> None:
    def ask(method: str, path: str, **params: str) -> Any:
        url = f"http://127.0.0.1:{port}/{path}"
        reply = requests.request(method, url, params=params, timeout=120)
        reply.raise_for_status()
        return reply.json()

    def click(session: str, item: str) -> None:
        ask("POST", "cart", session=session, item=item, click_id=secrets.token_hex(8))

    sessions = [ask("POST", "login", user=user) for user in ("ada", "bob", "eve", "joe")]
    with ThreadPoolExecutor(8) as browsers:
        clicks = [
            browsers.submit(click, session, item)
            for session in sessions
            for item in ("pen", "book", "pen", "lamp", "book", "pen")
        ]
        clicks[0].result()
        cluster.kill_node("n2")
        print("killed the storage node n2")
        for one in clicks:
            one.result()
        # Every customer clicks twice.
        numbers = browsers.map(lambda one: ask("POST", "checkout", session=one), sessions * 2)
        placed = sorted(filter(None, numbers))

    with cluster.connect(codec="objects", timeout_s=30) as store:
        orders = [order for _, found in store.exact.scan("orders:") for order in found.value]
        publish_bestsellers(store)
    for order in orders:
        print(order["number"], order["user"], order["items"], order["total"])
    print(f"orders {placed} are worth {sum(order['total'] for order in orders)}")
    print("bestsellers:", ask("GET", "bestsellers"))


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("webshop", nodes=3, data_dir=folder) as cluster,
    ):
        load_catalogue(cluster.name)
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        replicated = serve.deployment(num_replicas=2, ray_actor_options={"num_cpus": 0})
        shop = replicated(serve.ingress(api)(Shop)).bind(cluster.name)
        try:
            serve.start(http_options={"host": "127.0.0.1", "port": port})
            serve.run(shop, logging_config={"enable_access_log": False})
            go_shopping(cluster, port)
        finally:
            serve.shutdown()


if __name__ == "__main__":
    main()
