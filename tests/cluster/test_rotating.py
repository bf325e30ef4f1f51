"""A change of the secret with real Ray processes, under load."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import dynamo_ray
from cli.main import run
from dynamo_ray.actors.ray_state import current_secrets
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.cluster.directory import read_stored
from dynamo_ray.errors import AuthenticationError, BadRequestError, ReadOnlyTokenError
from dynamo_ray.profiles.files import load_profile
from dynamo_ray.wire.keys import client_token


def command(*words):
    with pytest.raises(SystemExit) as ended:
        run([*words, "-c", "rotating", "--yes", "--json"])
    return ended.value.code


@pytest.mark.ray
@pytest.mark.slow
def test_the_secret_changes_while_clients_work(ray_here, tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(upgrading, "DETECT_S", 1.0)
    folder, done, write = tmp_path / "data", threading.Event(), current_secrets.write

    def work(client, key):
        count = 0
        while not done.wait(0.1):
            client.put(key, b"v", context=client.get(key).context)
            count += 1
            assert client.exact.add(key) == count
        return count

    def interrupted(*arguments):
        write(*arguments)
        raise KeyboardInterrupt

    with ExitStack() as stack:
        keep = stack.enter_context
        cluster = keep(dynamo_ray.start("rotating", nodes=3, data_dir=folder))
        old, earlier_handle = cluster.token, dynamo_ray.attach("rotating")
        reader = keep(dynamo_ray.connect("rotating", token=cluster.read_only_token))
        clients = [keep(cluster.connect()), keep(cluster.connect(coordination="client"))]
        threads = keep(ThreadPoolExecutor())
        stack.callback(done.set)
        working = [threads.submit(work, one, f"k{at}") for at, one in enumerate(clients)]
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(current_secrets, "write", interrupted)
            cluster.rotate_secret()
        with pytest.raises(BadRequestError, match="interrupted"):
            cluster.revoke_old_secret()
        new = read_stored(folder).secrets[1]
        cluster.rotate_secret()
        assert command("secret", "rotate") == 0
        assert old != cluster.token == client_token(new) == load_profile("rotating").token
        with pytest.raises(ReadOnlyTokenError):
            reader.put("k", b"v")
        with pytest.raises(TimeoutError, match="still use an old token"):
            cluster.revoke_old_secret(wait_s=0)
        reader.close()
        cluster.add_node()
        cluster.revoke_old_secret()
        done.set()
        assert all(one.result(60) for one in working)
        assert read_stored(folder).secrets == [new]

        cluster.kill_node("n1")
        assert command("secret", "revoke") == 0  # waits until n1 is back with the new secret
        with pytest.raises(AuthenticationError):
            dynamo_ray.connect(address=cluster.addresses, token=old)
        assert earlier_handle.status().name == "rotating"
        assert earlier_handle.token == cluster.token
        assert all(one.get("k0").value == b"v" for one in clients)
    output = "".join(capfd.readouterr())
    assert not any(one in output for one in (old, cluster.token, new.hex()))
