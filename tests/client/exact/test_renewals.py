"""Tests of `exact.renew`."""

import asyncio
from pathlib import Path

import pytest

from dynamo_ray import BadRequestError, BatchError, ConditionFailedError
from dynamo_ray.core.exact.content import Content, ExactOperation, apply
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.exact import ClientExact, Kind, Outcome
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.expiry import KEEP_TTL
from tests.support.loopback import Loopback, run

SETTINGS = Settings(partitions=4)
ID = (1).to_bytes(8, "big") + b"client.."


@pytest.mark.extended
def test_renewal_keeps_the_value_and_counts_the_lifetime_from_now(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact = (await cluster.connect()).exact
            first = await exact.put("lock", b"mine", ttl_s=5)
            await asyncio.sleep(4)
            second = await exact.renew("lock", 5, if_version=first.version)
            assert second.version > first.version
            with pytest.raises(ConditionFailedError) as refused:
                await exact.renew("lock", 100, if_version=first.version)
            assert (refused.value.version, refused.value.value) == (second.version, b"mine")
            await asyncio.sleep(5.05)  # within the margin for clock drift
            found = await exact.get("lock")
            assert (found.value, found.version) == (b"mine", second.version)
            await asyncio.sleep(0.1)
            for key in ("lock", "never written"):
                with pytest.raises(ConditionFailedError, match="does not exist"):
                    await exact.renew(key, 5)
                assert not (await exact.get(key)).found

    run(scenario())


def test_renew_many_reports_each_key(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            exact = (await cluster.connect()).exact
            put = await exact.put_many({"a": b"1", "b": b"2", "c": b"3"})
            versions = {"a": put["a"].version, "b": put["b"].version + 1}
            with pytest.raises(BatchError) as partly:
                await exact.renew_many(["a", "b", "c", "d"], 7, if_versions=versions)
            assert set(partly.value.failures) == {"b", "d"}
            found = await exact.get_many(["a", "b", "c"])
            assert [one.value for one in found.values()] == [b"1", b"2", b"3"]
            assert [round(one.left_s or 0) for one in found.values()] == [7, 0, 7]
            for ttl_s in (None, 0, -1, float("nan"), "5"):
                with pytest.raises(BadRequestError, match="ttl_s"):
                    await exact.renew("a", ttl_s)
                with pytest.raises(BadRequestError, match="ttl_s"):
                    await exact.renew_many(["a"], ttl_s)

    run(scenario())


def test_resent_renewal_is_applied_once_and_its_ttl_allows_for_clock_drift() -> None:
    renewal = ExactOperation(Kind.RENEW, None, None, 500, ID)
    content, result = apply(Content(b"v", 3, 100, has_no_margin=True), renewal)
    assert content[:4] == (b"v", 4, 500, ID) and not content.has_no_margin
    assert result[:2] == (Outcome.DONE, 4)
    assert apply(content, renewal) == (content, result)


@pytest.mark.parametrize(("value", "ttl_ms"), [(b"v", 5), (None, 0), (None, KEEP_TTL)])
def test_coordinator_rejects_a_malformed_renewal(value, ttl_ms) -> None:
    request = ClientExact([b"k"], [int(Kind.RENEW)], [value], [None], [ttl_ms], [ID])
    with pytest.raises(BadMessageError, match="renew"):
        from_fields(request.KIND, to_fields(request))
