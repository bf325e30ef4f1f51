"""A shop on Ray Serve that keeps selling while a storage node is killed.

    pip install 'ray[serve]'
    python examples/07_shop.py

The replicas of the shop hold no state. Carts are ordinary keys, which stay writable during
failures. Sessions, order numbers and the lock are exact keys, on which all replicas agree.
"""

import secrets
import socket
import tempfile
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import reduce

import requests
from fastapi import FastAPI, HTTPException
from ray import serve

import dynamo_ray

api = FastAPI()
SESSION_S = 3600  # a cart only grows, so each session has a new one


@dataclass
class Cart:
    clicks: set[tuple[str, str, int]] = field(default_factory=set)  # id, item and count
    ordered: set[tuple[str, str, int]] = field(default_factory=set)  # kept, or they could return

    def __or__(self, other: "Cart") -> "Cart":
        return Cart(self.clicks | other.clicks, self.ordered | other.ordered)


def merge_carts(siblings: Sequence[dynamo_ray.Sibling[Cart]]) -> Cart:
    """Merge carts that were changed at the same time, so that each click counts once."""
    return reduce(Cart.__or__, (one.value for one in siblings))


@serve.deployment(num_replicas=2, ray_actor_options={"num_cpus": 0})
@serve.ingress(api)
class Shop:
    def __init__(self, cluster: str) -> None:
        self.store = dynamo_ray.connect(cluster, codec="objects", timeout_s=30)
        self.carts = self.store.with_options(codec=Cart, resolver=merge_carts)

    def user_of(self, session: str) -> str:
        if len(session) > 64 or not (found := self.store.exact.get(f"session:{session}")):
            raise HTTPException(401, "please log in")
        return found.value["user"]

    @api.post("/login")
    def login(self, user: str) -> str:
        session = secrets.token_hex()
        login = {"user": user, "since": datetime.now(UTC)}
        self.store.exact.put(f"session:{session}", login, ttl_s=SESSION_S)
        return session

    @api.post("/cart")
    def choose(self, session: str, item: str, click_id: str, count: int = 1) -> None:
        self.user_of(session)
        click = Cart({(click_id, item, count)})  # a request that is sent again has the same id
        self.carts.update(f"cart:{session}", lambda cart: (cart or Cart()) | click, ttl_s=SESSION_S)

    @api.post("/checkout")
    def checkout(self, session: str) -> int | None:
        """Turn the cart into an order, and return its number, or None if the cart is empty."""
        user = self.user_of(session)
        # Without the lock, a double click would order the cart twice. With `strict`, the next
        # holder sees that order even during a network split. Without `wait_s`, requests would pile
        # up in an outage.
        with self.store.exact.lock(f"checkout:{user}", ttl_s=30, wait_s=60):
            found = self.carts.get(f"cart:{session}", strict=True)
            cart, items = found.value or Cart(), Counter[str]()
            for _, item, count in cart.clicks - cart.ordered:
                items[item] += count
            if not items:
                return None
            number = self.store.exact.add("last-order")
            self.store.exact.put(f"order:{number}", {"user": user, "items": dict(items)})
            cart.ordered |= cart.clicks
            self.carts.put(f"cart:{session}", cart, found.context, ttl_s=SESSION_S, strict=True)
            return number


def go_shopping(cluster: dynamo_ray.Cluster, port: int) -> None:
    def post(path: str, **params: str):
        reply = requests.post(f"http://127.0.0.1:{port}/{path}", params=params, timeout=120)
        reply.raise_for_status()
        return reply.json()

    sessions = [post("login", user=user) for user in ("ada", "bob", "eve", "joe")]
    with ThreadPoolExecutor(8) as browsers:
        clicks = [
            browsers.submit(post, "cart", session=session, item=item, click_id=secrets.token_hex(8))
            for session in sessions
            for item in ("book", "lamp", "pen")
        ]
        clicks[0].result()
        cluster.kill_node("n2")
        print("killed the storage node n2")
        for click in clicks:
            click.result()
        # Every customer clicks twice.
        numbers = browsers.map(lambda session: post("checkout", session=session), sessions * 2)
        placed = sorted(filter(None, numbers))

    with cluster.connect(codec="objects", timeout_s=30) as store:
        orders = [found.value for _, found in store.exact.scan("order:")]
    print(*orders, sep="\n")
    print(f"orders {placed} hold {sum(len(order['items']) for order in orders)} items")


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("webshop", nodes=3, data_dir=folder) as cluster,
    ):
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        try:
            serve.start(http_options={"host": "127.0.0.1", "port": port})
            serve.run(Shop.bind(cluster.name), logging_config={"enable_access_log": False})
            go_shopping(cluster, port)
        finally:
            serve.shutdown()


if __name__ == "__main__":
    main()
