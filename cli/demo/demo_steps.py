"""The steps of the demo, and their measurements.

A single writer sends one request at a time and never retries, so the measured pauses and failures
are those that a user would see.
"""

import asyncio
import json
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any

from dynamo_ray import AsyncSharedSet
from dynamo_ray.admin.status import NodeStatus, Status, status
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.bulk_write import Refusal
from dynamo_ray.cluster.connecting import admin_session, connect_async, credentials_of
from dynamo_ray.cluster.connecting.by_address import arguments_for
from dynamo_ray.core.messages.kinds import WHERE
from dynamo_ray.errors import BatchError, DynamoError, UnavailableError
from dynamo_ray.monitor.collecting import Collector
from dynamo_ray.resolvers import union_of_sets

from .. import render
from ..bulk.inputs import FolderSource
from ..bulk.items import SizeLimits

SKIPPED = frozenset({"site-packages", "dist-packages"})
SKIPS_SHOWN = 5
KILL_AT = 1 / 3
BATCH_KEYS, BATCH_BYTES = 64, 512 * 1024
READ_KEYS = 64
POLL_S = 0.15
MAX_RECOVERY_S = 60.0
TIMEOUT_S = 5.0
FIRST_SET, SET_CHOICES = 14075, 64
SET_AT_END = ["bread", "milk"]
CART = "cart:14075"


@dataclass(slots=True)
class Measurements:
    objects: int = 0
    bytes: int = 0
    refused: int = 0
    requests: int = 0
    failed_requests: int = 0
    lost: int = 0
    longest_pause_s: float = 0.0
    killed: str = ""
    suspected_s: float = -1.0
    recovery_s: float = -1.0
    hints_home_s: float = -1.0
    most_hints: int = 0
    recovery: dict[str, Any] = field(default_factory=dict)
    cart: list[str] = field(default_factory=list)  # the shared set, once the killed node is back
    siblings: int = 0
    merged_items: int = 0
    puts: int = 0  # counted per key, by the coordinators' metrics
    fast_path_puts: int = 0
    start_s: float = 0.0
    load_s: float = 0.0
    compare_s: float = 0.0
    total_s: float = 0.0
    failures: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        came_back = self.recovery_s >= 0 and self.hints_home_s >= 0
        merged = self.siblings == 2 and self.merged_items == 3 and self.cart == SET_AT_END
        return (
            self.objects > 0 and not self.failed_requests and not self.lost and came_back and merged
        )


class Narrator:
    """Prints the steps of the demo on stderr, each with the time since the demo began."""

    def __init__(self, begun: float) -> None:
        self._started = begun
        self.note: Callable[[str], None] = lambda sentence: None

    def step(self, sentence: str) -> None:
        self.log(sentence)
        self.note(sentence)

    def log(self, sentence: str, took_s: float | None = None) -> None:
        took = f"  ({took_s:.1f} s)" if took_s is not None else ""
        render.log(f"[{time.monotonic() - self._started:5.1f} s] {sentence}{took}")


class DemoScript:
    """Runs the demo against a cluster: it loads a folder, kills a node, and checks the data.

    measures    the counts and timings that `play` returns
    _narrator   tells the user about each step
    _sums       the SHA-256 of each value that was written, by key, to verify later reads
    _skipped    files that could not be loaded, to be named to the user
    _killed_at  the monotonic time at which the node was killed
    _set_key    the key of the shared set that the demo writes and reads back
    """

    def __init__(
        self, addresses: list[str], token: str, folder: Path, seed: int, narrator: Narrator
    ) -> None:
        self._addresses, self._token = addresses, token
        self._folder, self._narrator = folder, narrator
        self._random = random.Random(seed)
        self._sums: dict[bytes, bytes] = {}
        self._skipped: list[Refusal] = []
        self._killed_at = 0.0
        self._set_key = ""
        self.measures = Measurements()

    async def play(self) -> Measurements:
        client = await self._connect()
        watcher: asyncio.Task[None] | None = None
        try:
            watcher = await self._load(client)
            await self._recover(watcher)
            await self._compare(client)
            await self._read_set(client)
            await self._resolve_conflict(client)
            self.measures.fast_path_puts, self.measures.puts = await put_counts(client, self._token)
        finally:
            if watcher is not None:
                watcher.cancel()
            await client.close(0.2)
        return self.measures

    async def _load(self, client: AsyncClient) -> asyncio.Task[None]:
        source = FolderSource(self._folder, SizeLimits(), SKIPPED)
        self._narrator.step(f"loading {self._folder}, {render.size(source.total)}")
        progress = render.Progress("loading", source.total)
        watcher: asyncio.Task[None] | None = None
        started = time.monotonic()
        for batch in self._batches(source):
            await self._put(client, batch)
            found = self.measures
            progress.at(source.done, f"{found.objects:,} objects, {render.size(found.bytes)}")
            if watcher is None and source.done >= source.total * KILL_AT:
                progress.clear()
                watcher = await self._kill_one(client)
        progress.clear()
        self.measures.load_s = round(time.monotonic() - started, 3)
        self._narrator.log(
            f"loaded {self.measures.objects:,} objects, {render.size(self.measures.bytes)}; "
            f"{self.measures.failed_requests} requests failed",
            self.measures.load_s,
        )
        for one in self._skipped:
            self._narrator.log(f"skipped the file {one.where}: {one.why}")
        if more := self.measures.refused - len(self._skipped):
            self._narrator.log(f"skipped {more:,} more")
        return watcher or await self._kill_one(client)

    def _batches(self, source: FolderSource) -> Iterator[dict[bytes, bytes]]:
        batch: dict[bytes, bytes] = {}
        for item in source:
            if isinstance(item, Refusal):
                self.measures.refused += 1
                if len(self._skipped) < SKIPS_SHOWN:
                    self._skipped.append(item)
                continue
            batch[item.key] = item.value
            if len(batch) >= BATCH_KEYS or sum(map(len, batch.values())) >= BATCH_BYTES:
                yield batch
                batch = {}
        if batch:
            yield batch

    async def _put(self, client: AsyncClient, batch: dict[Any, bytes]) -> None:
        """Write the batch as Dynamo's clients do: get each key, then put it with its context."""
        found = await self._results(client.get_many(batch), len(batch))
        contexts = {key: one.context for key, one in found.items()}
        values = {key: batch[key] for key in contexts}
        written = await self._results(client.put_many(values, contexts=contexts), len(values))
        self.measures.objects += len(written)
        self.measures.bytes += sum(len(batch[key]) for key in written)
        self._sums.update((key, sha256(batch[key]).digest()) for key in written)

    async def _results(self, call: Awaitable[Any], keys: int) -> Any:
        """Await a `get_many` or `put_many`, record its time and failures, and return results."""
        self.measures.requests += keys
        started = time.monotonic()
        try:
            results = await call
        except BatchError as error:
            results = error.results
            self._record_failures(error.failures)
        pause = time.monotonic() - started
        self.measures.longest_pause_s = max(self.measures.longest_pause_s, round(pause, 4))
        return results

    def _record_failures(self, failures: Mapping[Any, Exception]) -> None:
        self.measures.failed_requests += len(failures)
        kept = [f"{key!r}: {why}" for key, why in failures.items()]
        self.measures.failures += kept[: max(0, 10 - len(self.measures.failures))]

    async def _kill_one(self, client: AsyncClient) -> asyncio.Task[None]:
        victim = self._random.choice([node for node in (await self._status()).nodes if node.pid])
        await self._fill_set(client, victim.name)
        os.kill(victim.pid, signal.SIGKILL)
        self._killed_at = time.monotonic()
        self.measures.killed = victim.name
        self._narrator.step(f"kill -9 {victim.pid}: {victim.name} is dead; the writer goes on")
        return asyncio.create_task(self._while_away(client, victim))

    async def _while_away(self, client: AsyncClient, victim: NodeStatus) -> None:
        await asyncio.gather(self._change_set(client, victim.name), self._watch(victim))

    async def _fill_set(self, client: AsyncClient, owner: str) -> None:
        """Create the demo's shared set under a key that the node `owner` replicates."""
        for number in range(FIRST_SET, FIRST_SET + SET_CHOICES):
            self._set_key = f"wishes:{number}"
            [place] = await client._ask(WHERE, [self._set_key.encode()])
            if owner in place["owners"]:
                break
        wishes = self._set(client, w=client.session.settings.n)
        with self._counted():
            await wishes.update(["milk", "eggs"])
            self._narrator.step(
                f"the shared set {self._set_key} has eggs and milk, also on {owner}"
            )

    async def _change_set(self, client: AsyncClient, away: str) -> None:
        wishes = self._set(client)

        async def change(call: Awaitable[None]) -> None:
            with self._counted():
                await call

        await asyncio.gather(change(wishes.add("bread")), change(wishes.discard("eggs")))
        self._narrator.step(
            f"without {away}, one writer added bread while another removed the eggs"
        )

    async def _read_set(self, client: AsyncClient) -> None:
        wishes = self._set(client, r=client.session.settings.n, strict=True)
        # A coordinator may still suspect the restarted node, and this read must include it.
        for _ in range(round(TIMEOUT_S / POLL_S)):
            with suppress(UnavailableError):
                await wishes.read()
                break
            await asyncio.sleep(POLL_S)
        with self._counted():
            self.measures.cart = sorted(await wishes.read())
            verdict = "came back" if "eggs" in self.measures.cart else "stayed removed"
            self._narrator.step(
                f"read from all its owners, {self.measures.killed} too, the set is "
                f"{json.dumps(self.measures.cart)}: the eggs {verdict}"
            )

    def _set(self, client: AsyncClient, **options: Any) -> AsyncSharedSet:
        return client.with_options(**options).shared_set(self._set_key)

    @contextmanager
    def _counted(self) -> Iterator[None]:
        """Count the `with` block as one request of the demo, and record an error as a failure."""
        self.measures.requests += 1
        try:
            yield
        except DynamoError as error:
            self._record_failures({self._set_key: error})

    async def _watch(self, victim: NodeStatus) -> None:
        """Measure when the killed node is seen as down, is up again, and has its missed writes."""
        measures = self.measures
        while measures.hints_home_s < 0:
            status = await self._status()
            since = round(time.monotonic() - self._killed_at, 3)
            node = next(one for one in status.nodes if one.name == victim.name)
            hints = sum(one.hints.get(victim.name, 0) for one in status.nodes)
            if measures.suspected_s < 0 and node.pid != victim.pid and node.state != "up":
                measures.suspected_s = since
                self._narrator.log(f"{victim.name} is {node.state}: others stand in for it", since)
            if hints and not measures.most_hints:
                keepers = [one.name for one in status.nodes if victim.name in one.hints]
                self._narrator.log(
                    f"hints for {victim.name} are kept by {', '.join(keepers)}", since
                )
            measures.most_hints = max(measures.most_hints, hints)
            if node.state == "up" and node.pid != victim.pid:
                self._record_recovery(node, hints, since)
            await asyncio.sleep(POLL_S)

    def _record_recovery(self, node: NodeStatus, hints: int, since: float) -> None:
        if self.measures.recovery_s < 0:
            self.measures.recovery_s = since
            self.measures.recovery = dict(node.recovery)
            self._narrator.log(
                f"{node.name} is back as process {node.pid}; it read "
                f"{node.recovery.get('records', 0):,} records from its log",
                since,
            )
        if not hints:
            most = self.measures.most_hints
            self._narrator.log(f"all hints are delivered (at most {most:,} were kept)", since)
            self.measures.hints_home_s = since

    async def _status(self) -> Status:
        """Return the cluster's status. Reconnects, because a restarted node has a new address."""
        async with admin_session(arguments_for(self._addresses, self._token)) as access:
            return await status(*access)

    async def _recover(self, watcher: asyncio.Task[None]) -> None:
        await asyncio.wait({watcher}, timeout=MAX_RECOVERY_S)
        if watcher.done():
            watcher.result()
            return
        self._narrator.log(f"{self.measures.killed} did not come back in {MAX_RECOVERY_S:.0f} s")

    async def _compare(self, client: AsyncClient) -> None:
        keys = list(self._sums)
        self._narrator.step(f"reading all {len(keys):,} objects back")
        progress = render.Progress("reading", len(keys))
        started = time.monotonic()
        for at in range(0, len(keys), READ_KEYS):
            await self._compare_some(client, keys[at : at + READ_KEYS])
            progress.at(at, f"{at:,} of {len(keys):,}")
        progress.clear()
        self.measures.compare_s = round(time.monotonic() - started, 3)
        same = len(keys) - self.measures.lost
        self._narrator.log(
            f"{same:,} of {len(keys):,} have the same SHA-256", self.measures.compare_s
        )

    async def _compare_some(self, client: AsyncClient, keys: list[bytes]) -> None:
        self.measures.requests += len(keys)
        try:
            found: Any = await client.get_many(keys)
        except BatchError as error:
            self._record_failures(error.failures)
            found = error.results
        for key in keys:
            values = found[key].values if key in found else ()
            if [sha256(value).digest() for value in values] != [self._sums[key]]:
                self.measures.lost += 1

    async def _resolve_conflict(self, client: AsyncClient) -> None:
        other = await self._connect()
        try:
            await client.put(CART, _as_list("book"), (await client.get(CART)).context)
            mine, theirs = await client.get(CART), await other.get(CART)
            await asyncio.gather(
                client.put(CART, _as_list("book", "lamp"), mine.context),
                other.put(CART, _as_list("book", "chair"), theirs.context),
            )
            found = await client.get(CART)
        finally:
            await other.close(0)
        self.measures.siblings = len(found.values)
        both = " and ".join(value.decode() for value in found.values)
        self._narrator.step(f"two writers replaced one plain value at once; both survive: {both}")
        await client.update(CART, lambda value: value, resolver=union_of_sets)
        merged = (await client.get(CART)).resolved(union_of_sets) or b"[]"
        self.measures.merged_items = len(json.loads(merged))
        self._narrator.step(f"a resolver merged them: {merged.decode()}")

    async def _connect(self) -> AsyncClient:
        return await connect_async(address=self._addresses, token=self._token, timeout_s=TIMEOUT_S)


def _as_list(*items: str) -> bytes:
    return json.dumps(list(items)).encode()


async def put_counts(client: AsyncClient, token: str) -> tuple[int, int]:
    """Return the cluster's number of puts served by the C fast path, and its total of puts."""
    with closing(Collector(client.session, credentials_of(token))) as collector:
        members = (await collector.poll(TIMEOUT_S)).metrics.values()

    def puts(family: str) -> int:
        return sum(row[-1] for one in members for row in one.get(family, ()) if row[0] == "put")

    return puts("dynamo_fast_path_operations_total"), puts("dynamo_operations_total")
