"""Programs that use a client as servers do. Each runs in a new process (test_servers.py).

Arguments: the program's name, "gevent", "eventlet" or "none", when to patch, address and token.
"""

import atexit
import ctypes
import os
import signal
import sys
import time
import traceback
import types

_, PROGRAM, LIBRARY, WHEN, ADDRESS, TOKEN = sys.argv
KEY = f"{PROGRAM}:{os.getpid()}"
fork_without_hooks = ctypes.PyDLL(None).fork
at_exit = []
atexit.register(lambda: [check() for check in at_exit])


def patch(when):
    if when == WHEN and LIBRARY == "gevent":
        __import__("gevent.monkey").monkey.patch_all()
    elif when == WHEN and LIBRARY == "eventlet":
        __import__("eventlet").monkey_patch()


def connect(**options):
    import dynamo_ray

    return dynamo_ray.connect(address=ADDRESS, token=TOKEN, **options)


def spawn(work, *args):
    """Start a thread, which is a greenlet after a patch."""
    import threading

    thread = threading.Thread(target=work, args=args)
    thread.start()
    return thread


def in_child(work, fork=None):
    """Return the bytes that `work` returns in a forked child."""
    ours, theirs = os.pipe()
    if not (pid := (fork or os.fork)()):
        signal.alarm(30)
        try:
            os.write(theirs, work() or b"done")
        except BaseException:
            traceback.print_exc()
        os._exit(0)
    os.close(theirs)
    assert os.waitpid(pid, 0)[1] == 0, "the child hung"
    return os.read(ours, 1000)


def refusal_of(work, *args, **options):
    try:
        work(*args, **options)
    except sys.modules["dynamo_ray"].BadRequestError as error:
        return str(error)
    return ""


def use(client):
    client.put(KEY, b"1")
    client.update(KEY, lambda old: old + b"2")
    client.shared_set(KEY + "s").add(os.getpid())
    assert client.get(KEY).value == b"12" and os.getpid() in client.shared_set(KEY + "s")


def plain_calls():
    patch("before import")
    use(connect())


def as_worker():
    """Reuse a session as a Ray worker does, and exit while it is kept."""
    patch("before import")
    if WHEN == "under uWSGI":
        sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 0)
    from dynamo_ray.client.transport import session
    from dynamo_ray.cluster import connecting

    def task():
        with connect() as client:
            use(client)
            return client._process_client().client.session

    def check_at_exit():  # runs after dynamo_ray's own handler
        assert not first.is_connected
        use(connect())

    connecting.is_worker, session.ANSWER_S = lambda: True, 20
    first = task()
    assert task() is first and first.is_connected
    assert in_child(lambda: b"%d" % (task() is first)) == b"0"
    at_exit.append(check_at_exit)


def greenlets():
    patch("before import")
    import dynamo_ray
    from dynamo_ray.cluster.connecting import run_in_thread
    from dynamo_ray.process import green, subprocesses
    from dynamo_ray.wire.event_loop import InlineLoop, new_event_loop

    patch("after import")
    if LIBRARY == "gevent" and WHEN != "after connect":  # or two threads may create the first hub
        green.RealThread(int, "idle").start()
        assert sys.modules["gevent._hub_local"].get_hub_if_exists() is not None
    client = connect()
    use(client)
    patch("after connect")
    use(client)

    # A waiting call lets other greenlets run, and many calls are in flight at once.
    seen = []
    waits = [spawn(lambda: seen.append(client.exact.wait(KEY, after=0).value)) for _ in range(30)]
    client.exact.put(KEY, b"go")
    for one in waits + [spawn(client.exact.add, KEY + "n") for _ in range(30)]:
        one.join()
    assert seen == [b"go"] * 30 and client.exact.get(KEY + "n").value == b"30"

    try:
        with sys.modules[LIBRARY].Timeout(0.01) as timeout:
            client.exact.wait(KEY + "never", after=0)
    except BaseException as error:
        if error is not timeout:
            raise

    # The handler runs in the hub, which cannot switch.
    signal.signal(signal.SIGALRM, lambda *_: client.exact.put(KEY + "alarm", b"rang"))
    signal.setitimer(signal.ITIMER_REAL, 0.02)
    assert client.exact.wait(KEY + "alarm", after=0).value == b"rang"
    signal.signal(signal.SIGALRM, signal.SIG_DFL)

    # A greenlet's call ends in a forked child, and goes on in the parent.
    def wait():
        try:
            seen.append(client.exact.wait(KEY + "fork", after=0).value)
        except dynamo_ray.ClosedError as error:
            seen.append(str(error).encode())

    def child():
        use(client)
        while len(seen) == 30:
            time.sleep(0.01)
        return seen[-1]

    waiting = sys.modules[LIBRARY].spawn(wait)
    time.sleep(0.01)
    assert b"forked during the call" in in_child(child)
    client.exact.put(KEY + "fork", b"parent")
    waiting.join() if LIBRARY == "gevent" else waiting.wait()
    assert seen[-1] == b"parent"

    # Ray's own threads would be greenlets, of which one never yields.
    for needs_ray in (dynamo_ray.start, dynamo_ray.attach):
        assert "gevent or eventlet" in refusal_of(needs_ray, "green")
    if LIBRARY == "eventlet":
        assert "omit transport" in refusal_of(dynamo_ray.connect, "green", transport="ray")

    async def look_up():
        return subprocesses.run(["echo", "found"], 30).stdout

    assert run_in_thread(look_up()) == b"found\n"
    # A coordinator in this process needs another event loop than the members' usual one.
    assert not isinstance(new_event_loop(), InlineLoop)
    client.close()
    use(connect(timeout_s=20))  # stays open until the exit


def forks_without_hooks():
    import threading

    from dynamo_ray.client import arguments
    from dynamo_ray.process import runtime

    sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: int(os.getpid() != master))
    master = os.getpid()
    client = connect()
    use(client)
    # No other thread may want the GIL between calls.
    (thread,) = set(threading.enumerate()) - {threading.current_thread()}
    clock = time.pthread_getcpuclockid(thread.ident)
    time.sleep(0.1)
    before = time.clock_gettime_ns(clock)
    time.sleep(0.7)
    assert time.clock_gettime_ns(clock) == before, "the client's thread ran between calls"

    def child():
        use(client)
        assert not inherited & {*arguments._put_ids}
        assert runtime.rng().getstate()[1][:9] != state
        use(connect())

    arguments.put_id(), arguments.put_id()
    inherited, state = {*arguments._put_ids}, runtime.rng().getstate()[1][:9]
    assert in_child(child, fork_without_hooks) == b"done"
    use(client)
    client.close()


def fork_during_import():
    import threading

    import dynamo_ray

    class Slow:
        def find_spec(self, name, *_):
            if name == "dynamo_ray.client.transport.session":
                begun.set()
                time.sleep(0.3)

    begun = threading.Event()
    sys.meta_path.insert(0, Slow())
    importing = spawn(lambda: dynamo_ray.connect)
    assert begun.wait(30)
    assert in_child(lambda: use(connect())) == b"done"
    importing.join()


def forks_during_calls():
    client, stopped = connect(), []

    def work(key):
        while not stopped:
            client.update(key, lambda _: time.sleep(0.001) or b"12")
            client.shared_set(KEY + "s").discard("absent")

    threads = [spawn(work, KEY + "busy"), spawn(work, KEY + "other")]
    try:
        for _ in range(5):
            assert in_child(lambda: use(client)) == b"done"
    finally:
        stopped.append(True)
    for one in threads:
        one.join()


globals()[PROGRAM]()
print("ok")
