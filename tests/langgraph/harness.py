"""Graphs, checkpoints and clusters for the tests of the LangGraph checkpointer and store."""

import operator
import os
from contextlib import asynccontextmanager
from typing import Annotated, TypedDict

from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.graph import START, StateGraph

from dynamo_ray.core.settings import Settings
from dynamo_ray.langgraph import DynamoRaySaver
from dynamo_ray.langgraph.layout import heads_prefix, parse_page
from dynamo_ray.langgraph.threads.records import large_values
from tests.support.loopback import Loopback, until

CLUSTER = {"nodes": 3, "coordinators": 1, "settings": Settings(partitions=8)}
# Much cheaper, for tests with thousands of requests that do not depend on replication.
ONE_NODE = {"nodes": 1, "coordinators": 1, "settings": Settings(n=1, r=1, w=1, partitions=8)}
DURABILITIES = ["sync", "async", "exit"]


class Log(TypedDict):
    log: Annotated[list, operator.add]


def extend(log, batches):
    return [*log, *(item for batch in batches for item in batch)]


def delta_log(snapshot_frequency=1000):
    channel = DeltaChannel(extend, snapshot_frequency=snapshot_frequency)
    return TypedDict("DeltaLog", {"log": Annotated[list, channel]})


def chain(saver, *nodes, state=Log):
    """Compile a graph that runs the nodes in turn. A string stands for a node that logs it."""
    builder, before = StateGraph(state), START
    for number, node in enumerate(nodes):
        builder.add_node(f"n{number}", logs(node) if isinstance(node, str) else node)
        builder.add_edge(before, before := f"n{number}")
    return builder.compile(checkpointer=saver)


def logs(text):
    return lambda state: {"log": [text]}


def on(thread_id="t", **more):
    return {"configurable": {"thread_id": thread_id, **more}}


def new_prefix():
    return os.urandom(4).hex()


def twin(saver, **options):
    """Return another checkpointer for the same threads, as another process would have."""
    return DynamoRaySaver(saver._connection.client, prefix=saver._threads._prefix, **options)


def checkpoint_of(version=1, **values):
    versions = dict.fromkeys(values, version)
    return {**empty_checkpoint(), "channel_values": values, "channel_versions": versions}


async def step(saver, thread_id="t", metadata=None, **changes):
    """Continue a thread by one checkpoint with these new values, as `update_state` does."""
    last = await saver.aget_tuple(on(thread_id))
    checkpoint = checkpoint_of(os.urandom(4).hex(), **changes)
    new_versions = checkpoint["channel_versions"]
    if last is not None:
        for part in ("channel_values", "channel_versions"):
            checkpoint[part] = last.checkpoint[part] | checkpoint[part]
    config = last.config if last else on(thread_id)
    return await saver.aput(config, checkpoint, metadata or {}, new_versions)


async def contents(saver, thread_id="t"):
    """Return the values and the writes of all checkpoints of a thread, newest first."""
    return [
        (one.checkpoint["channel_values"], one.pending_writes)
        async for one in saver.alist(on(thread_id))
    ]


def intercept(owner, hook):
    """Send each request of a checkpointer or store through `await hook(name, args, send)`.

    `send` performs the request, with other arguments if it is given any.
    """
    connection = owner._connection
    call, list_keys = connection._call, connection._list
    connection._call = lambda name, *args, **options: hook(
        name, args, lambda *other: call(name, *(other or args), **options)
    )
    connection._list = lambda *args: hook("keys", args, lambda: list_keys(*args))


def record_requests(owner):
    """Return a list to which (name, arguments) of each later request is appended."""
    requests = []

    async def hook(name, args, send):
        requests.append((name, args))
        return await send()

    intercept(owner, hook)
    return requests


def written_keys(requests):
    """Return the keys of the puts among `requests`, whether single or in batches."""
    batches = [args[:1] if name == "put" else args[0] for name, args in requests if "put" in name]
    return [key for batch in batches for key in batch]


async def stored_keys(saver):
    return await saver._connection.keys(f"{saver._threads._prefix}/".encode())


async def leftovers(saver):
    """Return the keys that no checkpoint needs, judged without the code that removes garbage."""
    connection, needed = saver._connection, set()
    heads = await connection.keys(heads_prefix(saver._threads._prefix))
    threads = await saver._threads.after(None)
    assert len(threads) == len(heads)
    for thread in threads:
        head, keys = (await thread.read()).head, thread.keys
        if head.is_empty:
            continue
        needed |= {keys.head, keys.renewal(head.value_area)}
        pages = await connection.keys(keys.pages(head.page_area))
        for key in pages:
            is_root = key.startswith(keys.pages(head.page_area, ""))
            paged = head.root_pages if is_root else head.nested_pages
            if parse_page(key).position <= paged.total:
                needed.add(key)
        for entry in await thread.snapshot(head).all_entries():
            for large in large_values(entry):
                needed.update(keys.pieces(head.value_area, large))
    return sorted(set(await stored_keys(saver)) - needed)


def can_vote(cluster):
    nodes = [server.node.exact for server in cluster.nodes.values()]
    return all(exact is not None and not exact.acceptor.without_votes for exact in nodes)


@asynccontextmanager
async def serving(folder, shape=ONE_NODE):
    """Run a cluster in the current event loop, and yield it with an AsyncClient."""
    async with Loopback(folder, **shape) as cluster:
        await until(lambda: can_vote(cluster))
        yield cluster, await cluster.connect(timeout_s=5)
