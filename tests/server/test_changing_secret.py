"""A change of the secret at running members, and at the clients that are connected to them."""

import asyncio
from itertools import pairwise

import pytest

from dynamo_ray.core.messages.kinds import REKEY
from dynamo_ray.core.secret_rotation import steps_to_new
from dynamo_ray.errors import DynamoError, InvalidContextError
from dynamo_ray.wire import rekeying
from dynamo_ray.wire.errors import RefusedError
from dynamo_ray.wire.handshake import AcceptingHandshake
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import client_credentials, key_id, read_only_token
from dynamo_ray.wire.tls.encryption import ENVIRONMENT, HAS_TLS_PSK
from tests.add_ons.redis.harness import serving
from tests.server.new_secret import NEW, NEW_CREDENTIALS, find_new, hand_out, members
from tests.support.loopback import Loopback, run, run_for_real, until


def test_steps_are_compatible_and_resume_with_the_same_secret():
    steps = steps_to_new([b"old"], b"new")
    assert steps[-1] == [b"new", b"old"]
    assert all(one[0] in other and other[0] in one for one, other in pairwise(steps))
    for at in (1, 2):
        assert steps_to_new(steps[at], b"another") == steps[at:]


@pytest.mark.extended
def test_no_connection_closes_and_no_request_fails(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client = await cluster.connect(strict=True)
            client.session.renew = find_new
            context = (await client.put("old", b"1")).context
            await asyncio.sleep(1)
            connections = [one for at in members(cluster) for one in at.listener.connections]

            async def work():
                while True:
                    await client.put("k", b"v", context=(await client.get("k")).context)
                    await client.exact.add("n")
                    await asyncio.sleep(0.1)

            working = asyncio.create_task(work())
            await hand_out(cluster, *steps_to_new(cluster.secrets, NEW))
            newer = (await client.put("old", b"2", context=context)).context
            await until(lambda: not any(one.old_secret_users() for one in members(cluster)))
            await hand_out(cluster, [NEW])
            assert working.cancel(), working.result()
            assert all(one.connected for one in connections)
            await client.put("old", b"3", context=newer)
            with pytest.raises(InvalidContextError):
                await client.put("old", b"4", context=context)

    run(scenario())


@pytest.mark.extended
def test_old_tokens_work_until_they_are_revoked(tmp_path, caplog):
    async def scenario():
        async with serving(tmp_path) as cluster:
            old, redis = cluster.token, await cluster.redis()
            assert not cluster.coordinators["c1"].old_secret_users()
            await hand_out(cluster, *steps_to_new(cluster.secrets, NEW))
            assert cluster.coordinators["c1"].old_secret_users() == ["127.0.0.1"]
            new_redis = await cluster.redis()
            cluster.secrets = cluster.secrets[1:]
            client = await cluster.connect()
            await client.put("k", b"v")
            assert await redis("SET k v") == "OK"
            await hand_out(cluster, [NEW])
            with pytest.raises(DynamoError):
                await client.get("k")
            assert "no longer accepts" in caplog.text
            assert len(cluster.server().connections) == 1
            assert await new_redis("GET k") == b"v"
            for token in (old, read_only_token(old)):
                assert (await new_redis("AUTH", token)).code == "WRONGPASS"
                with pytest.raises(RefusedError):
                    await connect(*cluster.addresses[0], client_credentials(token))
            client.session.renew = find_new  # like a client that slept through the change
            await until(lambda: client.session.is_connected)

    run(scenario())


@pytest.mark.extended
def test_a_connection_needs_its_own_proof_of_a_new_key_of_its_role(tmp_path):
    async def scenario():
        async with Loopback(tmp_path, 3) as cluster:
            one, other = [await connect(*cluster.addresses[0], cluster.credentials) for _ in "12"]
            await hand_out(cluster, *steps_to_new(cluster.secrets, NEW))
            key, reader = NEW_CREDENTIALS.key, client_credentials(read_only_token(cluster.token))
            for fields in (
                (),
                (key_id(key), rekeying._proof(other, key, REKEY)),
                (key_id(reader.key), rekeying._proof(one, reader.key, REKEY)),
            ):
                assert (await one.request(REKEY, fields, 5))[1] == []
            rekeying.request(other, key)
            await hand_out(cluster, [NEW])
            assert other.connected and not one.connected

    run(scenario())


def test_a_handshake_under_way_fails_once_its_key_is_revoked(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, 3) as cluster:
            on_proof = AcceptingHandshake._on_proof

            def revoke_first(*arguments):
                cluster.coordinators["c1"].set_secrets([NEW])
                return on_proof(*arguments)

            monkeypatch.setattr(AcceptingHandshake, "_on_proof", revoke_first)
            with pytest.raises(RefusedError):
                await connect(*cluster.addresses[0], cluster.credentials)

    run(scenario())


@pytest.mark.extended
@pytest.mark.skipif(not HAS_TLS_PSK, reason="needs pre-shared keys")
def test_tls_with_the_secret_follows_for_both_tokens(tmp_path, monkeypatch):
    monkeypatch.setenv(ENVIRONMENT, "secret")

    async def scenario():
        async with Loopback(tmp_path, 3) as cluster:
            old = cluster.credentials
            before = await connect(*cluster.addresses[0], old)
            await hand_out(cluster, *steps_to_new(cluster.secrets, NEW), pause_s=0)
            await until(lambda: sum(len(one.old_secret_users()) for one in members(cluster)) == 1)
            await hand_out(cluster, [NEW], pause_s=0)
            await until(lambda: not before.connected)
            with pytest.raises(RefusedError):
                await connect(*cluster.addresses[0], old)
            await (await cluster.connect()).put("k", b"v")
            reader = client_credentials(read_only_token(cluster.token))
            connection = await connect(*cluster.addresses[0], reader)
            assert "read-only" in (await connection.request(250, (), 5))[1][1]
            connection.close()

    run_for_real(scenario())
