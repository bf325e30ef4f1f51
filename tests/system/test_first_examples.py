"""Runs the examples that a new user copies first, under the conditions that they promise to meet.

While an owner hangs, any put can leave a sibling, so no example may rely on a key having one value.
"""

import asyncio
import re
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from cli.demo.demo_steps import put_counts
from dynamo_ray import CONCURRENT, AsyncClient, Client
from dynamo_ray.add_ons.crdt.logic.header import is_shared
from dynamo_ray.native import module
from tests.support.manual import PAGES, README, ROOT, RUN, program

pytestmark = [pytest.mark.slow, pytest.mark.ray]


def blocks(text: str) -> str:
    return "".join(RUN.findall(text))


EXAMPLES = {
    "README.md": blocks(README),
    # This test cannot add siblings to encoded objects, or in other processes.
    "guide.md": blocks(PAGES["docs/using/guide.md"].partition("## Inside Ray")[0]),
    "docstring": "import dynamo_ray\n"
    + textwrap.dedent("".join(re.findall(r"^    .*\n", dynamo_ray.__doc__ or "", re.MULTILINE))),
    **{path.name: path.read_text("utf-8") for path in sorted(ROOT.glob("examples/0[123]_*.py"))},
}


@pytest.fixture(autouse=True)
def home(ray_here: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))


@contextmanager
def namespace() -> Iterator[dict[str, Any]]:
    """Yield the globals for an example, and then close what the example has left open."""
    known: dict[str, Any] = {"__name__": "__main__"}
    try:
        yield known
    finally:
        if "client" in known:
            known["client"].close()
        if "cluster" in known:
            known["cluster"].stop()


@pytest.fixture
def siblings(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Add a sibling after each write of a plain value. Returns the keys that have got one."""
    keys: list[Any] = []
    put, update = Client.put, Client.update
    put_async, put_many_async = AsyncClient.put, AsyncClient.put_many

    def twins(items: Any) -> dict[Any, bytes]:
        # With a trailing space, JSON and numbers are other bytes with the same meaning.
        made = {key: bytes(v).rstrip() + b" " for key, v in items.items() if not is_shared(v)}
        keys.extend(made)
        return made

    def put_twice(self: Client, key: Any, value: Any, *args: Any, **options: Any) -> Any:
        written = put(self, key, value, *args, **options)
        for twin in twins({key: value}).values():
            put(self, key, twin, CONCURRENT)
        return written

    def update_twice(self: Client, key: Any, *args: Any, **options: Any) -> Any:
        result = update(self, key, *args, **options)
        put(self, key, twins({key: self.get(key).values[0]})[key], CONCURRENT)
        return result

    async def add_twins(client: AsyncClient, items: Any) -> None:
        made = twins(items)
        await put_many_async(client, made, contexts=dict.fromkeys(made, CONCURRENT))

    async def put_twice_async(self: Any, key: Any, value: Any, *args: Any, **options: Any) -> Any:
        written = await put_async(self, key, value, *args, **options)
        await add_twins(self, {key: value})
        return written

    async def put_many_twice(self: AsyncClient, items: Any, **options: Any) -> Any:
        written = await put_many_async(self, items, **options)
        await add_twins(self, items)
        return written

    monkeypatch.setattr(Client, "put", put_twice)
    monkeypatch.setattr(Client, "update", update_twice)
    monkeypatch.setattr(AsyncClient, "put", put_twice_async)
    monkeypatch.setattr(AsyncClient, "put_many", put_many_twice)
    return keys


@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=() if ".md" in one else pytest.mark.slow) for one in EXAMPLES]
)
def test_introductory_examples_run_even_if_every_put_creates_a_sibling(
    name: str, siblings: list[Any]
) -> None:
    with namespace() as known:
        exec(compile(EXAMPLES[name], name, "exec"), known)
    assert siblings


@pytest.mark.skipif(module() is None, reason="the fast path is not built")
def test_puts_of_readme_example_take_the_fast_path() -> None:
    async def counts(cluster: dynamo_ray.Cluster) -> tuple[int, int]:
        connecting = dynamo_ray.connect_async(address=cluster.addresses, token=cluster.token)
        async with await connecting as client:
            return await put_counts(client, cluster.token)

    with namespace() as known:
        exec(program("README.md").partition("client.close()")[0], known)
        fast, total = asyncio.run(counts(known["cluster"]))
    # Python takes over a put that meets the kill, or that is late.
    assert 0 < fast <= total
