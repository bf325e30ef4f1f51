"""Compares an overwriting restore with a model, under concurrent writers and with a node down.

The model is a dict of what each key should hold. It is copied at the backup.
"""

import asyncio
from random import Random
from typing import Any

import pytest

from dynamo_ray.client.async_client import AsyncClient
from tests.admin.sites import Site, run_scenario  # noqa: F401 (a fixture)

KINDS = ("ordinary", "exact", "set")
Model = dict[tuple[str, str], set[bytes]]


def keys(group: str) -> list[tuple[str, str]]:
    return [(kind, f"{group}:{kind}:{number}") for kind in KINDS for number in range(4)]


async def read(client: AsyncClient, kind: str, key: str) -> set[bytes]:
    if kind == "set":
        return set(await client.shared_set(key).read())
    if kind == "exact":
        return set(filter(None, [(await client.exact.get(key)).value]))
    return set((await client.get(key)).values)


async def change(client: AsyncClient, rng: Random, model: Model, kind: str, key: str) -> None:
    """Write or delete a key, both in the cluster and in the model."""
    value, held = rng.randbytes(4), model.get((kind, key), set())
    is_delete = bool(held) and rng.random() < 0.3
    if kind == "set":
        items = client.shared_set(key)
        await (items.discard(min(held)) if is_delete else items.add(value))
        model[kind, key] = held - {min(held)} if is_delete else held | {value}
        return
    if kind == "exact":
        await (client.exact.delete(key) if is_delete else client.exact.put(key, value))
    else:
        context = (await client.get(key)).context
        await (client.delete(key, context) if is_delete else client.put(key, value, context))
    model[kind, key] = set() if is_delete else {value}


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_overwriting_restore_agrees_with_a_dict_model(run_scenario: Any, seed: int) -> None:  # noqa: F811
    rng, model = Random(seed), Model()
    # Writers go on changing `busy`, which the prefix selects, and `others`, which it does not.
    quiet, busy, others = keys("p:quiet"), keys("p:busy"), keys("q")

    async def scenario(site: Site) -> None:
        client, cluster = site.client, site.cluster
        everything = quiet + busy + others

        async def changes(names: list[tuple[str, str]], count: int) -> None:
            for name in rng.choices(names, k=count):
                await change(client, rng, model, *name)

        async def keep_writing(name: tuple[str, str]) -> None:
            own = Random(f"{seed} {name}")
            while not restoring.done():
                await change(client, own, model, *name)
                await asyncio.sleep(own.uniform(0, 0.1))

        await changes(everything, 45)
        await site.back_up()
        saved = {name: values for name, values in model.items() if values or name[0] == "set"}
        await changes(everything, 30)
        down = rng.choice(sorted(cluster.nodes))
        await cluster.kill_node(down)
        await changes(everything, 30)
        mistakes = {name: model[name] - saved[name] for name in saved}
        restoring = asyncio.create_task(site.restore(overwrite=True, prefix=b"p:"))
        await asyncio.gather(restoring, *map(keep_writing, rng.sample(busy + others, 10)))
        assert set(restoring.result().behind) <= {down}

        model.update((name, saved[name]) for name in quiet if name in saved)
        for name in busy:  # no value from between the backup and the restore is left
            model[name] = await read(client, *name)
            assert not model[name] & mistakes.get(name, set()), name
        await changes(quiet, 5)
        await cluster.start_node(down, first_start=False)
        await cluster.settled()
        await site.converged(*(key.encode() for kind, key in everything if kind != "exact"))
        await cluster.kill_node(rng.choice(sorted(cluster.nodes.keys() - {down})))
        for name in everything:
            assert await read(client, *name) == model.get(name, set()), name

    run_scenario(scenario, nodes=3 + seed % 2)
