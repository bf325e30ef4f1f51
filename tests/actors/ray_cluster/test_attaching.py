"""Tests of attaching to a Ray cluster: each failure is reported quickly, with its own message."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import ray

from dynamo_ray.actors.ray_cluster import attaching, local_ray
from dynamo_ray.errors import AuthenticationError, ClusterNotFoundError
from dynamo_ray.ray_adapter import ray_options

# Ray takes half a minute to start on a busy machine, and `launch` may try twice.
SLOWLY = pytest.mark.timeout(240)

JOIN = """
import sys
from dynamo_ray.actors.ray_cluster import attaching
{before}
try:
    attaching.attach_ray(sys.argv[1])
    print("joined", attaching.ray_address())
except Exception as error:
    print(type(error).__name__, error)
"""


@contextmanager
def answering(words: bytes | None) -> Iterator[str]:
    """Yield the address of a server that sends `words` to its first client, or hangs if None."""
    is_over = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            line, _ = server.accept()
            with line:
                if words is None:
                    line.recv(1000)
                    is_over.wait(60)
                else:
                    line.sendall(words)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield f"127.0.0.1:{server.getsockname()[1]}"
        is_over.set()
        thread.join(5)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (b"HTTP/1.0 400 Bad request\r\n\r\n", "is not Ray"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", "is not Ray"),
        (b"", "is not Ray"),
        (None, "did not answer within 0.5 s"),
    ],
)
def test_address_that_does_not_answer_as_ray_is_reported(
    words: bytes | None, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if words is None:
        monkeypatch.setattr(attaching, "PROBE_S", 0.5)
    with answering(words) as address, pytest.raises(ClusterNotFoundError, match=said):
        attaching.attach_ray(address)


def test_refused_connection_to_ray_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    for address in (f"localhost:{port}", f" localhost:{port}\r\n"):
        with pytest.raises(ClusterNotFoundError, match="refused"):
            attaching.attach_ray(address)


def test_dead_local_ray_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The address "auto" is probed like any other, because Ray itself would retry for minutes."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    monkeypatch.setattr(
        "ray._private.services.canonicalize_bootstrap_address", lambda given: f"127.0.0.1:{port}"
    )
    monkeypatch.setenv("RAY_ADDRESS", "auto\n")
    with pytest.raises(ClusterNotFoundError, match=rf"127.0.0.1\]?:{port} .*refused"):
        attaching.attach_ray()


def test_missing_local_ray_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def none(given: str) -> str:
        raise ConnectionError("Could not find any running Ray instance.")

    monkeypatch.setattr("ray._private.services.canonicalize_bootstrap_address", none)
    with pytest.raises(ClusterNotFoundError, match="no Ray cluster was started on this"):
        attaching.attach_ray("auto")


def test_http_url_is_refused_as_ray_address() -> None:
    with pytest.raises(ClusterNotFoundError, match="HOST:PORT"):
        attaching.attach_ray("http://127.0.0.1:8265")


@pytest.mark.parametrize(
    ("told", "advice"),
    [
        ("RPC error: InvalidAuthToken: Authentication token is missing or incorrect", "token file"),
        (
            "RPC error: Token authentication is enabled on this client, but it has no token or the"
            " cluster has token authentication disabled",
            "does not use tokens; before Python starts, set RAY_AUTH_MODE=disabled",
        ),
        (
            "Token authentication is enabled on this client, but it has no token or the cluster has"
            " token authentication disabled",
            "this process has no token for",
        ),
        ("RAY_AUTH_TOKEN_PATH is set but file cannot be opened or is empty", "has no token for"),
    ],
)
def test_each_ray_authentication_error_gets_its_own_advice(told: str, advice: str) -> None:
    """Ray's authentication errors, as worded in Ray 2.61, each map to specific advice."""
    error = attaching._connect_error(ray.exceptions.AuthenticationError(told), "192.0.2.10:6379")
    assert isinstance(error, AuthenticationError) and advice in str(error)


@pytest.fixture(scope="module")
def launched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """A Ray cluster as `dynamo-ray start` launches it, but always over its memory threshold."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("RAY_memory_usage_threshold", "0.01")
        patched.setenv("RAY_AUTH_TOKEN", "0" * 64)  # the token of another Ray cluster
        ray_info = local_ray.launch()
    yield ray_info
    local_ray.end(ray_info)


def join(ray_info: dict[str, Any], address: str = "", before: str = "", **settings: str) -> str:
    """Attach to the Ray cluster from a new process and return its last line of output."""
    clean = {k: v for k, v in os.environ.items() if not k.startswith("RAY_")}
    done = subprocess.run(
        [sys.executable, "-c", JOIN.format(before=before), address or ray_info["address"]],
        env={**clean, **settings},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return (done.stdout.strip().splitlines() or [done.stderr])[-1]


def with_token(path: str | Path) -> dict[str, str]:
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(path)}


@pytest.mark.slow
@SLOWLY
@pytest.mark.ray
def test_program_with_the_auth_token_can_join_ray_at_its_advertised_or_loopback_address(
    launched: dict[str, Any],
) -> None:
    port = launched["address"].rpartition(":")[2]
    for address in (launched["address"], f"127.0.0.1:{port}"):
        output = join(launched, address, **with_token(launched["token_path"]))
        assert output == f"joined {launched['address']}"


@pytest.mark.slow
@SLOWLY
@pytest.mark.ray
def test_failure_to_join_ray_says_why(launched: dict[str, Any], tmp_path: Path) -> None:
    wrong = tmp_path / "wrong"
    wrong.write_text("0" * 64)
    right = with_token(launched["token_path"])
    assert "refused this process's token" in join(launched, **with_token(wrong))
    assert "unset RAY_AUTH_TOKEN" in join(launched, **right, RAY_AUTH_TOKEN="0" * 64)
    assert "asks for a token" in join(launched, RAY_AUTH_MODE="disabled")
    nothing = join(launched, HOME=str(tmp_path), RAY_AUTH_MODE="token")
    assert nothing.startswith("AuthenticationError this process has no token for the Ray cluster")
    another = join(launched, before="import ray; ray.__version__ = '2.9.9'", **right)
    assert another.startswith("RayMismatchError") and "this program has Ray 2.9.9" in another
    grpc = [port for port, host in ports_of(launched).items() if len(host) > 8]
    raylet_s = next(port for port in grpc if port not in launched["address"])
    assert "port is probably wrong" in join(launched, f"127.0.0.1:{raylet_s}", **right)


def ports_of(ray_info: dict[str, Any]) -> dict[str, str]:
    """Return the address of each port on which the Ray cluster's processes listen."""
    listening = {}
    inodes = set()
    for pid in local_ray._pids_of(ray_info["temp_dir"]):
        for one in Path(f"/proc/{pid}/fd").glob("*"):
            try:
                inodes.add(os.readlink(one))
            except OSError:
                continue
    for table in ("tcp", "tcp6"):
        for line in Path("/proc/net", table).read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == "0A" and f"socket:[{fields[9]}]" in inodes:
                host, port = fields[1].split(":")
                listening[str(int(port, 16))] = host
    return listening


@pytest.mark.slow
@SLOWLY
@pytest.mark.ray
def test_launched_ray_listens_only_on_loopback(launched: dict[str, Any]) -> None:
    loopback = {"0100007F", "0000000000000000FFFF00000100007F"}
    found = ports_of(launched)
    assert len(found) >= 4 and set(found.values()) <= loopback


LIVE = """
import os, ray, time
ray.init(log_to_driver=False)

@ray.remote(num_cpus=0, max_restarts=-1)
class Member:
    def look(self):
        from dynamo_ray.server import ray_worker
        before = ray_worker.advice()
        ray_worker.lower_oom_score()
        return os.getpid(), before, ray_worker.advice()

member = Member.remote()
pid, before, after = ray.get(member.look.remote(), timeout=30)
time.sleep(3)
print(ray.get(member.look.remote(), timeout=30)[0] == pid, len(before), after)
"""


@pytest.mark.slow
@SLOWLY
@pytest.mark.ray
def test_members_are_not_the_first_targets_of_out_of_memory_killers(
    launched: dict[str, Any],
) -> None:
    """Once members have started, neither Ray's memory monitor nor the OOM killer targets them."""
    clean = {k: v for k, v in os.environ.items() if not k.startswith("RAY_")}
    settings = {**with_token(launched["token_path"]), "RAY_ADDRESS": launched["address"]}
    done = subprocess.run(
        [sys.executable, "-c", LIVE],
        env={**clean, **settings},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.stdout.splitlines()[-1:] == ["True 1 []"], done.stderr[-2000:]


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.parametrize("given", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"])
@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2"], ids=["loopback", "pod"])
def test_ray_with_tls_is_joined_at_an_address_that_certificates_name(
    given: str, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    used: list[str] = []
    monkeypatch.setenv("RAY_USE_TLS", "1")
    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.2")
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", lambda address, **_: used.append(address))
    monkeypatch.setattr(attaching, "_check_version", used.append)
    with socket.create_server((host, 0)) as head:
        port = head.getsockname()[1]
        attaching.attach_ray(f"{given}:{port}")
    assert used == [f"{host}:{port}"] * 2


@SLOWLY
@pytest.mark.ray
@pytest.mark.slow
def test_launched_ray_with_tls_can_be_joined(tmp_path: Path) -> None:
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ray -keyout key -out crt -addext"
    names = "subjectAltName=IP:127.0.0.1,DNS:localhost"
    subprocess.run([*command.split(), names], cwd=tmp_path, check=True, timeout=60)
    files = {"CA_CERT": "crt", "SERVER_CERT": "crt", "SERVER_KEY": "key"}
    tls = {f"RAY_TLS_{k}": str(tmp_path / v) for k, v in files.items()} | {"RAY_USE_TLS": "1"}
    with patch.dict(os.environ, tls):
        head = local_ray.launch()
    try:
        assert join(head, **tls, **with_token(head["token_path"])) == f"joined {head['address']}"
    finally:
        local_ray.end(head)


def test_ray_gets_a_copy_of_a_runtime_env_with_the_same_modules():
    given = {"py_modules": [pytest, "folder"], "env_vars": {"A": "1"}}
    passed = ray_options.with_defaults({"runtime_env": given})["runtime_env"]
    assert passed == given
    passed["py_modules"][1] = passed["env_vars"]["A"] = "changed by Ray"
    assert given == {"py_modules": [pytest, "folder"], "env_vars": {"A": "1"}}
