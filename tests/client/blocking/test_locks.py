"""Tests of `exact.lock` on a blocking client: threads, signals, forks and the program's end."""

import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo_ray
from dynamo_ray import BadRequestError, ClosedError, LockBusyError, LockLostError
from dynamo_ray.core.settings import Settings
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    settings = Settings(n=1, r=1, w=1, partitions=2)
    with Threaded(tmp_path_factory.mktemp("n"), nodes=1, coordinators=1, settings=settings) as one:
        yield {"address": one.address, "token": one.cluster.token, "timeout_s": 10}


@pytest.fixture
def client(address):
    with dynamo_ray.connect(**address) as client:
        yield client


def test_threads_take_the_lock_one_after_another(client):
    exact, tokens = client.exact, []

    def count(_):
        with exact.lock("threads", wait_s=60) as lock:
            tokens.append(lock.version)
            exact.put("count", b"%d" % (int(exact.get("count").value or 0) + 1))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(count, range(20)))
    assert exact.get("count").value == b"20" and tokens == sorted(set(tokens))


def test_lock_is_renewed_in_the_background_and_its_loss_is_reported(client):
    exact = client.exact
    with pytest.raises(LockLostError), exact.lock("lost", ttl_s=3) as lock:
        assert exact.wait("lost", after=lock.version, timeout_s=60).found
        exact.delete("lost")
        assert lock.wait_lost(60)


def test_misuse_of_a_lock_is_refused(client):
    for options in ({"ttl_s": 0.5}, {"ttl_s": None}, {"wait_s": -1}, {"wait_s": float("nan")}):
        with pytest.raises(BadRequestError, match=next(iter(options))):
            client.exact.lock("misuse", **options)
    lock = client.exact.lock("misuse")
    with pytest.raises(BadRequestError, match="no version yet"):
        _ = lock.version
    with lock:
        with pytest.raises(BadRequestError, match="only once"), lock:
            pass
        with pytest.raises(LockBusyError), client.exact.lock("misuse", wait_s=0):
            pass
        with pytest.raises(TypeError, match=r"pass lock\.version"):
            pickle.dumps(lock)
        assert not lock.wait_lost(0)
    with pytest.raises(LockLostError, match="outside its `with` block"):
        lock.check()


def test_closing_the_client_fails_lock_waiters_and_leaves_held_locks_to_expire(client):
    with client.exact.lock("closed") as lock:
        threading.Timer(0.1, client.close).start()
        with pytest.raises(ClosedError), client.exact.lock("closed", wait_s=60):
            pass
    assert not lock.is_held and isinstance(lock.release_error, ClosedError)


@pytest.mark.parametrize("is_entering", [True, False])
def test_interrupt_while_entering_or_leaving_the_with_block_frees_the_lock(client, is_entering):
    lock = client.exact.lock("signal", ttl_s=600, wait_s=60)
    run, calls = lock._exact._run, []

    def interrupted(*args):
        calls.append(args)
        if len(calls) == 2 and not is_entering:
            raise KeyboardInterrupt
        run(*args)
        if len(calls) == 1 and is_entering:
            raise KeyboardInterrupt

    lock._exact._run = interrupted
    with pytest.raises(KeyboardInterrupt), lock:
        pass
    assert not client.exact.wait("signal", after=lock.version, timeout_s=20).found


PROGRAM = """
import atexit, os, sys

@atexit.register  # runs after the client's background thread has ended
def last():
    with client.exact.lock("exit", wait_s=60) as lock:
        print("at exit", lock.is_held)

import dynamo_ray
client = dynamo_ray.connect(**{address})
with client.exact.lock("fork") as lock:
    if os.fork():
        os.wait()
        print("parent", lock.is_held, client.exact.get("fork").found)
    else:
        atexit.unregister(last)
        print("child", lock.is_held)
"""


def test_forked_child_does_not_release_parents_lock_and_exit_handlers_can_take_locks(
    client, address
):
    words = [sys.executable, "-Wignore::DeprecationWarning", "-c", PROGRAM.format(address=address)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=100)
    assert (done.stdout, done.stderr) == ("child False\nparent True True\nat exit True\n", "")
    assert not client.exact.get("fork").found and not client.exact.get("exit").found
