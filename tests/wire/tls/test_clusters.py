"""End-to-end tests of encrypted clusters, both over loopback and on a real Ray cluster."""

import asyncio
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.admin.status import Status, _ask, members_in, status
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.directory import encryption_in
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import AuthenticationError
from dynamo_ray.wire.tls.encryption import ENVIRONMENT, HAS_TLS_PSK, SECRET
from tests.support.loopback import Loopback, run_for_real, until
from tests.wire.tls.conftest import ENDED, NOW

pytestmark = pytest.mark.extended


async def poll(client: Any, cluster: Loopback, condition: Callable[[Status], Any]) -> Status:
    """Poll the cluster's status until it satisfies `condition`, and return that status."""
    while not condition(info := await status(client.session, cluster.credentials)):
        await asyncio.sleep(0.05)
    return info


def test_status_reports_encryption_and_certificate_expiry(
    tmp_path: Path, renew: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = renew(not_after=NOW.replace(year=NOW.year + 3))

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            plain = await status(client.session, cluster.credentials)
            assert (plain.encrypted, plain.certificates_expire) == (False, None)
            monkeypatch.setenv(ENVIRONMENT, str(folder))
            for name in cluster.nodes.copy():
                await cluster.kill_node(name)
                await cluster.start_node(name)
                await cluster.settled()
            half = await poll(client, cluster, lambda info: all(one.tls for one in info.nodes))
            assert not half.encrypted
            assert await client.put("k", b"v"), "a put must work while only the nodes use TLS"
            for name in cluster.coordinators.copy():
                await cluster.end_coordinator(name)
                await cluster.start_coordinator(name)
            await cluster.settled()
            whole = await poll(
                client, cluster, lambda info: info.encrypted and all(n.tls for n in info.nodes)
            )
            ends = {node.tls["expires"] for node in whole.nodes}
            assert ends == {whole.certificates_expire}
            assert {node.tls["by"] for node in whole.nodes} == {"certificates"}
            (folder / "tls.key").write_text("half of it")
            info = await poll(client, cluster, lambda info: info.nodes[0].tls)
            assert "tls.key" in info.nodes[0].tls["problem"] and info.encrypted
            assert info.nodes[0].advice[0].startswith("n1: the previous certificate stays in use")
            assert json.loads(json.dumps(info.to_dict()))["encrypted"]
            await until(lambda: client.session.is_connected, 20)
            assert (await client.get("k")).value == b"v", "an existing client must reconnect"

    run_for_real(scenario())


def test_client_and_status_report_an_expired_server_certificate(
    tmp_path: Path, folder: Path, renew: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT, str(folder))

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            renew(**ENDED)
            for server in (*cluster.nodes.values(), *cluster.coordinators.values()):
                assert server.listener is not None
                _, loaded = server.listener.lock.next(), server.listener.lock._certificates
                assert loaded is not None
                loaded.now().accepting.load_cert_chain(folder / "tls.crt", folder / "tls.key")
            session = Session(cluster.addresses, cluster.credentials)
            with pytest.raises(AuthenticationError, match=r"^the certificate of .* has expired"):
                await session.open(5.0)
            info = members_in(cluster.view())
            answer = await _ask(info[0], cluster.credentials)
            assert answer is not None and answer["state"] == "down"
            assert "has expired" in answer["tls"]["problem"]

    run_for_real(scenario())


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.parametrize("how", ["certificates", SECRET])
def test_encryption_can_be_changed_at_each_start(
    ray_here: str, tmp_path: Path, folder: Path, how: str
) -> None:
    if how == SECRET and not HAS_TLS_PSK:
        with pytest.raises(SettingsError, match=r"needs Python 3\.13 or newer"):
            dynamo_ray.start("sealed", data_dir=tmp_path / "data", encrypt=how)
        return
    setting = how if how == SECRET else str(folder)
    options: Any = {"nodes": 3, "partitions": 16, "data_dir": tmp_path / "data"}
    with dynamo_ray.start("sealed", **options) as cluster, cluster.connect() as client:
        client.put("k", b"1")
        assert not cluster.status().encrypted
    with dynamo_ray.start("sealed", encrypt=setting, **options) as cluster:
        assert cluster.status().encrypted
        assert encryption_in(tmp_path / "data") == setting
        with pytest.raises(SettingsError, match=r"runs with encrypt=.*, not off; stop it"):
            dynamo_ray.start("sealed", encrypt="off", exist_ok=True, **options)
        for connect in (
            lambda: dynamo_ray.connect("sealed"),
            lambda: dynamo_ray.connect(address=cluster.addresses, token=cluster.token),
            lambda: dynamo_ray.connect("sealed", coordination="client"),
            lambda: dynamo_ray.connect("sealed", transport="ray"),
        ):
            with connect() as client:
                client.put("k", (client.get("k").value or b"") + b"1")
        pid = cluster.kill_node("n1")
        deadline = time.monotonic() + 60
        while not (known := cluster.status()).healthy or known.nodes[0].pid == pid:
            assert time.monotonic() < deadline
            time.sleep(0.2)
        assert known.encrypted, "a restarted member must still use TLS"
        assert len([key for page in cluster.scan() for key in page]) == 1
    with dynamo_ray.start("sealed", encrypt="off", **options) as cluster:
        assert not cluster.status().encrypted
        with cluster.connect() as client:
            assert client.get("k").value == b"11111"
    assert ENVIRONMENT not in os.environ
