"""Tests of a restore that brings back only the keys that are missing."""

import asyncio
from typing import Any

import pytest

from dynamo_ray.admin.exact import Values
from dynamo_ray.admin.restore import _Restorer
from dynamo_ray.admin.restore_report import RestoreCounts as Counts
from dynamo_ray.resolvers import last_write_wins
from tests.admin.sites import Site, make_mistakes
from tests.admin.sites import run_scenario as run_scenario

pytestmark = pytest.mark.extended


def test_deletes_are_undone_and_later_changes_stay(run_scenario: Any) -> None:
    async def scenario(site: Site) -> None:
        client = site.client
        await make_mistakes(site)
        counts = Counts(restored=1, present=1, keep_newer=1)
        assert await site.predicted(only_missing=True) == (counts,) * 3
        for name, value, items in [
            ("deleted", b"good", {"a", "b"}),
            ("changed", b"oops", {"b", "oops"}),
            ("later", b"oops", {"oops"}),
        ]:
            assert await site.values(name) == {value}
            assert (await client.exact.get(name)).value == value
            assert await client.shared_set(f"set:{name}").read() == items
        await client.exact.delete("deleted")
        again = await site.restore(only_missing=True)
        assert again.ordinary == again.shared == Counts(present=2, keep_newer=1)
        assert not again.advice()

    run_scenario(scenario)


def test_a_write_between_the_read_and_the_write_of_a_restore_stays(
    run_scenario: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetch, write = _Restorer._fetch, Values._write

    async def scenario(site: Site) -> None:
        client = site.client

        async def outdated_fetch(self: Any, held: Any, batch: Any) -> None:
            await fetch(self, held, batch)
            if b"deleted" in batch.keys:
                await client.put("deleted", b"new", w=3)
            if b"set:deleted" in batch.keys:
                await client.shared_set("set:deleted").add("new")
            await asyncio.sleep(0.1)

        async def late_write(self: Any, rows: Any) -> set[bytes]:
            await client.exact.put_many({row.key: b"new" for row in rows})
            return await write(self, rows)

        await make_mistakes(site)
        monkeypatch.setattr(_Restorer, "_fetch", outdated_fetch)
        monkeypatch.setattr(Values, "_write", late_write)
        done = await site.restore(only_missing=True)
        assert last_write_wins((await client.get("deleted", r=3)).siblings) == b"new"
        assert await client.shared_set("set:deleted").read() == {"a", "b", "new"}
        assert (await client.exact.get("deleted")).value == b"new"
        assert done.exact and done.exact.counts == Counts(present=1, keep_newer=2)

    run_scenario(scenario)


def test_a_forgotten_set_returns_unless_it_was_begun_anew(run_scenario: Any) -> None:
    async def scenario(site: Site) -> None:
        exact = site.client.exact
        seen = {"forgotten": "ab", "anew": "c", "continued": "abc"}
        for name in seen:
            for key in "ab":
                await exact.first_seen([key], name=name)
        await site.back_up()
        for name in "forgotten", "anew":
            await exact.forget_seen(name)
        for name in "anew", "continued":
            await exact.first_seen(["c"], name=name)
        await site.predicted(only_missing=True)
        for name, keys in seen.items():
            assert await exact.first_seen([*"abc"], name=name) == [x not in keys for x in "abc"]

    run_scenario(scenario)


def test_locks_and_expired_keys_stay_away_and_parts_last_as_long_as_their_root(
    run_scenario: Any,
) -> None:
    root, part = "langgraph/head/t", f"langgraph/data/t/{'0' * 20}/page/1"

    async def scenario(site: Site) -> None:
        exact = site.client.exact
        await exact.put_many(
            {root: b"v", part: b"v", "lock": b"host:1:dynamo-ray-lock-0123abcd0123abcd"}, ttl_s=60
        )
        await exact.put("brief", b"v", ttl_s=2)
        await site.client.put("brief", b"v", ttl_s=2)
        await site.back_up()
        await exact.delete_many([root, "lock"])
        await asyncio.sleep(4)
        await site.predicted(only_missing=True)
        found = await exact.get_many([root, part, "lock", "brief"])
        assert (found[part].left_s or 0) > (found[root].left_s or 99) - 1
        assert not (found["lock"].found or found["brief"].found or await site.values("brief"))

    run_scenario(scenario)
