"""A set of `first_seen` whose exact keys are missing, replaced or garbled, in virtual time."""

import asyncio
import itertools

import pytest

from dynamo_ray import BadRequestError
from dynamo_ray.add_ons.first_seen import stored_sets
from dynamo_ray.add_ons.first_seen.logic import keys, segments
from dynamo_ray.add_ons.first_seen.logic.cache import LogCache
from dynamo_ray.add_ons.first_seen.logic.checksums import decode_record
from dynamo_ray.add_ons.first_seen.logic.segments import Entry, segment_key
from tests.add_ons.first_seen.test_calls import first_seen, on_cluster, stored_keys

pytestmark = pytest.mark.extended

KEYS = ["a", "b", "c"]
CHANGES = {
    "deleted": lambda value, twin: None,
    "emptied": lambda value, twin: b"",
    "cut short": lambda value, twin: value[:-1],
    "last bit flipped": lambda value, twin: value[:-1] + bytes([value[-1] ^ 1]),
    "second bit flipped": lambda value, twin: value[:1] + bytes([value[1] ^ 1]) + value[2:],
    "taken from another set": lambda value, twin: twin,
}


def drop_caches(cluster):
    for server in cluster.coordinators.values():
        server.add_ons.first_seen.cache = LogCache(2**20)


async def filled(exact, name="default"):
    """Add KEYS one by one, and return the new keys of the store with their values."""
    before = await stored_keys(exact)
    for key in KEYS:
        await exact.first_seen([key], name=name)
    return {key: one.value async for key, one in exact.scan(keys.PREFIX) if key not in before}


async def log_of_an_earlier_release(exact, numbers):
    log = keys.logs_of(b"default") + b"0123456789abcdef:"
    await exact.put(keys.ID_PREFIX + b"default", b"0123456789abcdef")
    for number in numbers:
        entry = Entry(bytes(24), *first_seen.digests_of([number]))
        await exact.put(segment_key(log, number), segments.encode([entry]))
    return log


async def assert_reported(exact):
    for _ in range(2):
        with pytest.raises(BadRequestError, match=r"is damaged.*to start it again$"):
            await exact.first_seen(KEYS)


@pytest.mark.parametrize("change", CHANGES)
def test_deduplication_reports_any_corruption_of_its_stored_data_until_the_data_is_restored(
    tmp_path, change
):
    async def scenario(cluster, exact):
        stored, twins = await filled(exact), await filled(exact, "twin")
        assert len(stored) == 6
        for (key, value), twin in zip(stored.items(), twins.values(), strict=True):
            if (changed := CHANGES[change](value, twin)) == value:
                continue
            await (exact.delete(key) if changed is None else exact.put(key, changed))
            drop_caches(cluster)
            await assert_reported(exact)
            await exact.put(key, value)
            assert await exact.first_seen(KEYS) == [False] * 3

    on_cluster(tmp_path, scenario)


def test_deduplication_reports_partial_loss_of_its_data_until_the_set_of_seen_keys_is_reset(
    tmp_path,
):
    async def scenario(cluster, exact):
        ends = [part for at in range(3, 6) for part in (range(at), range(6 - at, 6))]
        for places in [*itertools.combinations(range(6), 2), *ends]:
            stored = list(await filled(exact))
            await exact.delete_many([stored[at] for at in places])
            drop_caches(cluster)
            await assert_reported(exact)
            await exact.forget_seen()
            assert await stored_keys(exact) == []

    on_cluster(tmp_path, scenario)


def test_lost_log_segment_is_reported_even_by_a_coordinator_with_a_stale_cache(tmp_path):
    async def scenario(cluster, exact):
        await exact.first_seen(["x"])
        outdated = {
            server: server.add_ons.first_seen.cache for server in cluster.coordinators.values()
        }
        drop_caches(cluster)
        await exact.first_seen(KEYS)
        await exact.delete((await stored_keys(exact))[-2])
        for server, cache in outdated.items():
            server.add_ons.first_seen.cache = cache
        await assert_reported(exact)

    on_cluster(tmp_path, scenario)


def test_adding_a_key_to_a_deduplication_set_returns_only_after_the_sets_checksum_is_updated(
    tmp_path,
):
    async def scenario(cluster, exact):
        async def entry(key):
            await exact.first_seen([key])
            found = await exact.get(record)
            return decode_record(record.removesuffix(keys.CHECKSUM), found.value).length

        def delay_checksum_records(server):
            def ask(message, expires, answer):
                delay_s = 0.3 if message.keys == [record] else 0
                asyncio.get_running_loop().call_later(delay_s, server.ask, message, expires, answer)

            server.add_ons.first_seen._ask = ask

        *_, record = await filled(exact)
        for server in cluster.coordinators.values():
            delay_checksum_records(server)
        first = asyncio.create_task(entry("x"))
        await asyncio.sleep(0.1)
        assert await asyncio.gather(first, entry("y")) == [5, 6]

    on_cluster(tmp_path, scenario)


@pytest.mark.parametrize("numbers", [(6, 7), (0, 1, 40)])
def test_missing_segments_are_reported_in_a_deduplication_log_from_an_earlier_release(
    tmp_path, numbers
):
    async def scenario(cluster, exact):
        await log_of_an_earlier_release(exact, numbers)
        await assert_reported(exact)

    on_cluster(tmp_path, scenario)


def test_deduplication_log_from_an_earlier_release_gets_a_checksum_on_first_use(tmp_path):
    async def scenario(cluster, exact):
        log = await log_of_an_earlier_release(exact, range(3))
        assert await exact.first_seen([2]) == [False]
        await exact.delete(segment_key(log, 2))
        drop_caches(cluster)
        await assert_reported(exact)

    on_cluster(tmp_path, scenario)


def test_truncated_deduplication_log_is_a_warning_if_a_restore_caused_it_and_otherwise_an_error(
    tmp_path, monkeypatch
):
    async def scenario(cluster, exact):
        (id_key, id_), *_, (last, _), _ = (await filled(exact)).items()
        await exact.delete(last)  # as in a backup that read it before the checksum record
        for _ in range(5):
            await exact.put(id_key, id_)
        with pytest.warns(RuntimeWarning, match="lacks some claims since a restore"):
            assert await exact.first_seen(KEYS) == [False, False, True]
        await exact.delete(last)
        drop_caches(cluster)
        await assert_reported(exact)

    monkeypatch.setattr("dynamo_ray.core.exact.version_floors.VERSION_GAP", 5)
    on_cluster(tmp_path, scenario)


@pytest.mark.parametrize("step", range(4))
def test_interrupted_deletion_of_the_set_of_seen_keys_is_not_reported_as_corruption(tmp_path, step):
    async def scenario(cluster, exact):
        def counted(write):
            async def run(*arguments, **options):
                if not next(allowed, False):
                    raise TimeoutError
                return await write(*arguments, **options)

            return run

        await filled(exact)
        allowed, failing = iter([True] * step), (await cluster.connect()).exact
        for name in ("put", "delete", "delete_many"):
            setattr(failing, name, counted(getattr(failing, name)))
        stored = stored_sets.StoredSet(failing, b"default", first_seen.TimeBudget(None))
        with pytest.raises(TimeoutError):
            await stored.forget()
        assert await exact.first_seen(["a"]) == [step >= 2]
        await exact.forget_seen()
        assert await stored_keys(exact) == []

    on_cluster(tmp_path, scenario)


def test_clearing_the_seen_keys_during_first_seen_calls_causes_no_corruption_error(tmp_path):
    async def scenario(cluster, exact):
        async def work(one):
            for number in range(12):
                await one.first_seen([number])

        others = [(await cluster.connect()).exact for _ in range(3)]
        workers = asyncio.gather(*map(work, others))
        for pause in range(8):
            await asyncio.sleep(pause / 1000)
            await exact.forget_seen()
        await workers

    on_cluster(tmp_path, scenario)


@pytest.mark.parametrize("reads", range(1, 5))
def test_deduplication_succeeds_while_another_client_creates_and_deletes_the_set_of_seen_keys(
    tmp_path, reads
):
    async def scenario(cluster, exact):
        async def get(*arguments, **options):
            found, count = await other.get(*arguments, **options), next(counts)
            if count == 0:
                await other.first_seen(["a"])
            elif count == reads:
                await other.forget_seen()
            return found

        other, counts, exact.get = (await cluster.connect()).exact, itertools.count(), get
        assert await exact.first_seen(["b"]) == [True]

    on_cluster(tmp_path, scenario)
