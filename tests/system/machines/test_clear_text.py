"""With default options and a Ray without TLS, the links show no value, token or secret."""

import json
import secrets
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from dynamo_ray.core.secret_shares import secret_id, share_of
from dynamo_ray.wire.keys import client_key, client_token, read_only_token
from tests.system.machines.conftest import bare
from tests.system.machines.hosts import missing
from tests.system.machines.running import wait
from tests.system.machines.test_spread import RAY_START, expect, join, store

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(1500)]
DATA = "home/.dynamo_ray/data/carts"
PROFILES = "home/.dynamo_ray/clusters"
VALUE = "a value that nobody may see"
PROGRAM = f"""
import dynamo_ray, ray
ray.init("auto")

@ray.remote(num_cpus=0, resources={{"node:192.0.2.12": 0.01}})
def read(client):
    return len(client.get("key").value)

for how in {{}}, {{"transport": "ray"}}, {{"coordination": "client"}}:
    with dynamo_ray.connect("carts", timeout_s=30, **how) as client:
        client.put("key", b"{VALUE}", client.get("key").context, w=3)
        assert client.get("key").value == b"{VALUE}"
assert ray.get(read.remote(dynamo_ray.attach("carts").connect())) == {len(VALUE)}
"""


@pytest.fixture
def carts(folder):
    if lacks := missing():
        pytest.skip(f"this test needs {'; '.join(lacks)}")
    token = secrets.token_hex(32)
    with bare(folder / token[:4], {}) as found:
        for host in found.hosts.values():
            (host.folder / "home/.ray/auth_token").write_text(token)
        found.head.run(f"{RAY_START} --head --port=6379 --include-dashboard=false")
        yield found


@contextmanager
def capturing(carts, path):
    program = Path(__file__).with_name("capture.py")
    with path.open("wb") as frames:
        command = [*carts.head._switch(), sys.executable, program]
        capture = subprocess.Popen(command, stdout=frames, stderr=subprocess.PIPE)
    try:
        assert capture.stderr.readline() == b"ready\n"
        yield
    finally:
        capture.kill()
        capture.communicate()


def secrets_of(host):
    stored = json.loads((host.folder / DATA / "CLUSTER.json").read_text())
    return {*map(bytes.fromhex, stored["secrets"])}


def assert_hidden(path, carts, known):
    frames, sought = path.read_bytes(), {"the value": VALUE.encode()}
    machines = [
        one.read_text().strip() for one in carts.head.folder.parent.glob(f"*/{DATA}/MACHINE")
    ]
    for i, secret in enumerate(known):
        token = client_token(secret)
        sought |= {f"secret {i}": secret, f"secret {i} in hex": secret.hex().encode()}
        sought |= {f"token {i}": token.encode(), f"key of token {i}": client_key(token)}
        sought[f"read-only token {i}"] = read_only_token(token).encode()
        sought |= {f"share {i} of {one}": b"%x" % share_of(secret, one) for one in machines}
        assert secret_id(secret).encode() in frames, "the capture lacks even what is public"
    assert [what for what, text in sought.items() if text in frames] == []


def test_life_of_a_cluster_that_a_worker_starts(carts, tmp_path):
    desk, workers = carts.hosts["m1"], dict(enumerate(carts.storage.values(), 1))

    def run(line):
        print(carts.store(f"{line} 2>&1", "m1", timeout_s=400))

    for host in workers.values():
        join(carts, host)
    with capturing(carts, tmp_path / "frames"):
        run("start carts --spread --partitions 16")
        shutil.copytree(desk.folder / PROFILES, carts.head.folder / PROFILES)
        known = secrets_of(desk)
        # With `python -c`, Ray would report the value as a part of the job's command line.
        (carts.hosts["m3"].folder / "tmp/program.py").write_text(PROGRAM)
        carts.hosts["m3"].run("python /tmp/program.py", 300)
        run("secret rotate --yes")
        run("secret revoke --force --yes")
        known |= secrets_of(desk)
        assert len(known) == 2

        # With all members dead, only Ray's head can hand the secret out.
        before = carts.status()
        for one in (*before["nodes"], *before["coordinators"]):
            host = next(x for x in workers.values() if one["address"].startswith(f"{x.address}:"))
            host.run(f"kill -9 {one['pid']}")
        expect(carts, workers)

        # The secret is restored from the shares on the disks.
        run("stop carts --yes")
        last = secrets_of(desk)
        (desk.folder / DATA / "CLUSTER.json").unlink()
        store(carts, "start carts")
        assert secrets_of(carts.head) == last
        assert VALUE in carts.store("get key -c carts")
    assert_hidden(tmp_path / "frames", carts, known)


def test_running_cluster_in_clear_text_is_encrypted_as_it_spreads(carts, tmp_path):
    store(carts, "start carts --nodes 3 --partitions 16 --host 127.0.0.1")
    store(carts, f"put key '{VALUE}' --write 3")
    assert not carts.status()["encrypted"]
    for name in "m1", "m2":
        join(carts, carts.hosts[name])
    with capturing(carts, tmp_path / "frames"):
        store(carts, "start carts --spread --yes")
        wait(lambda: carts.status()["encrypted"], 30, "encryption")
        assert VALUE in carts.store("get key --read 3 -c carts", "m2")
    assert_hidden(tmp_path / "frames", carts, secrets_of(carts.head))
