"""Tests that a signal handler can use a client wherever it interrupts the main thread.

The interrupted code keeps its locks while the handler runs. These tests use a trace function
instead of signals, to run the handler before every line of each kind of call.
"""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.loopback import Threaded

PROGRAM = """
import faulthandler, sys, threading
import dynamo_ray

faulthandler.dump_traceback_later(50, exit=True)
where = {"address": sys.argv[1], "token": sys.argv[2]}
client, handled = dynamo_ray.connect(**where), 0


def handler():
    {handler}


def on_line(frame, event, _):
    global handled
    if event == "line" and threading.current_thread() is threading.main_thread():
        sys.settrace(None)
        handler()
        handled += 1
        sys.settrace(on_line)
    return on_line


handler()
sys.settrace(on_line)
{call}
sys.settrace(None)
assert handled > 10, handled
print("done")
"""
USES = {
    "get": "assert client.get('there').value is None",
    "exact get": "assert client.exact.get('there').value is None",
    "put_many": "client.put_many({'a': b'1', 'b': b'2'})",
    "update": "client.update('count', lambda value: b'%d' % (int(value or 0) + 1))",
    "add": "client.shared_set('set').add(1)",
    "keys": "list(client.keys('there'))",
    "connect": "dynamo_ray.connect(**where).get('there')",
    "close": "dynamo_ray.connect(**where).close()",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("handlers"), nodes=3) as threaded:
        yield threaded


@pytest.mark.extended
@pytest.mark.parametrize("call", USES.values(), ids=USES)
@pytest.mark.parametrize(
    "handler",
    ["client.put('by a handler', b'x')", pytest.param(USES["close"], marks=pytest.mark.slow)],
)
def test_a_signal_handler_may_use_a_client_during_any_call(
    cluster: Threaded, call: str, handler: str
) -> None:
    program = PROGRAM.replace("{handler}", handler).replace("{call}", call)
    done = subprocess.run(
        [sys.executable, "-c", program, cluster.address[0], cluster.cluster.token],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr[-3000:]
