"""Tests of the limits and the isolation of Lua scripts."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from dynamo_ray.add_ons.redis.commands import script_cache
from dynamo_ray.add_ons.redis.commands.script_cache import ScriptCache
from dynamo_ray.add_ons.redis.logic.budget import Budget, Budgets
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError
from dynamo_ray.add_ons.redis.lua import runner, workers
from dynamo_ray.add_ons.redis.lua.messages import NO_MEMORY_EXIT
from dynamo_ray.add_ons.redis.lua.values import MAX_PROCESS_BYTES
from dynamo_ray.core.settings import Limits


def new_budget():
    return Budget(Budgets(lambda: 0.0, lambda call: None))


@pytest.fixture
def evaluate():
    def evaluate(source, cell=None, budget=None, wall_s=2e9):
        script = runner.Script(source.encode(), True)
        return runner.run(script, [b"k"], [], cell, Limits(), budget or new_budget(), wall_s)

    return evaluate


ENDLESS = [
    "while true do end",
    "while true do pcall(function() while true do end end) end",
    "while true do xpcall(function() while true do end end, function() while true do end end) end",
    "while true do redis.pcall('set', KEYS[1], 'again') end",
    "local s = 'x' while true do s = s .. s end",
    "local t = {} while true do t[#t + 1] = string.rep('x', 1000000) .. #t end",
    "local t = {} for i = 1, 9 do t[i] = string.rep(i, 2^23) end",
    "return string.rep('x', 2^30)",
    "pcall(string.rep, 'x', 2^30)",
    "local s, t = ('x'):rep(1e6), {} for i = 1, 2500 do t[i] = s end redis.pcall(unpack(t))",
    "pcall(cjson.decode, '[' .. ('[],'):rep(5e6) .. '1]')",
    "local s, t = ('x'):rep(2^20), {} redis.call('set', KEYS[1], s)"
    " for i = 1, 99 do t[i] = redis.call('getrange', KEYS[1], i, -1) end",
    # Each of these spends its time in one call of C code, or overflows the C stack there.
    "return ('a'):rep(100):find(('a*'):rep(20) .. 'b')",
    "return ('a'):rep(2^23):find(('a'):rep(2^22) .. 'b', 1, true)",
    "return ('a'):rep(2^22):match(('a?'):rep(2^22))",
    "table.insert({}, -2^31, 1)",
    "local s, t = ('x'):rep(2^24), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
]


@pytest.mark.extended
@pytest.mark.parametrize("source", ENDLESS)
def test_script_over_its_limits_is_stopped_without_effect(evaluate, source):
    cell = Cell(b"k", Limits(), 1000, b"old", 1)
    reply = evaluate(f"redis.call('set', KEYS[1], 'new') {source}", cell)
    assert str(reply) == runner.STOPPED + runner.NO_EFFECT
    assert (cell.value, cell.is_changed) == (b"old", False)
    assert evaluate("return #string.rep('x', 2^20)") == 2**20


@pytest.mark.parametrize(
    "source",
    [
        "return {double = 3.5}",
        "return redis.acl_check_cmd('get')",
        "local t = {} t[1] = t return t",
        "local t = {} for i = 1, 60 do t = {t, t} end return t",
        "local t = {} t.t = t return cjson.encode(t)",
        "return cjson.decode(string.rep('[', 100000))",
        "return cjson.decode('\"\\\\ud800\"')",
        "local function f() return 1 + f() end return f()",
        "return unpack({}, 0, 2^31 - 1)",
        "error(setmetatable({}, {__index = function() while true do end end}))",
        "return redis.call('set', KEYS[1], {})",
    ],
)
def test_lua_value_that_cannot_be_converted_gives_an_error(evaluate, source):
    assert isinstance(evaluate(source), CommandError)
    assert evaluate("return 1") == 1


def test_endless_script_uses_up_a_shared_execution_budget_so_the_next_script_is_stopped_too(
    evaluate,
):
    budget = new_budget()
    assert evaluate("return 1", budget=budget) == 1
    for source in ("while true do end", "return 1"):
        assert str(evaluate(source, budget=budget)).startswith(runner.STOPPED)


def test_garbage_of_earlier_scripts_does_not_count_toward_the_memory_limit(evaluate):
    source = "local t = {} for i = 1, 40 do t[i] = ('x'):rep(1000):rep(1000 + i) end return #t"
    assert [evaluate(source) for _ in range(3)] == [40] * 3


@pytest.mark.extended
def test_failed_commands_of_earlier_scripts_leave_no_values_in_the_workers_memory(evaluate):
    cell = Cell(b"k", Limits(), 1000, b"x" * 2**24, 1)
    for _ in range(MAX_PROCESS_BYTES // cell.size):
        assert evaluate("redis.pcall('incr', KEYS[1]) return 1", cell) == 1


def test_redis_calls_in_a_lua_script_need_no_round_trip_to_the_coordinator(evaluate, monkeypatch):
    assert evaluate("return 1") == 1
    sent, send = [], socket.socket.send
    monkeypatch.setattr(socket.socket, "send", lambda *all_: sent.append(1) or send(*all_))
    cell = Cell(b"k", Limits(), 1000, b"0", 1)
    assert evaluate("for i = 1, 5000 do redis.call('incr', KEYS[1]) end", cell) is None
    assert (cell.value, len(sent)) == (b"5000", 1)


@pytest.mark.parametrize("length", [1, 101])
def test_cjson_encode_escapes_every_byte_correctly_in_short_and_long_strings(evaluate, length):
    text = bytes(range(256))[::-1]
    source = f"local t = {{}} for i = 0, 255 do t[256 - i] = string.char(i):rep({length}) end"
    reply = evaluate(f"{source} return cjson.encode(t)")
    assert b"\\u007f" in reply and b"\\/" in reply
    assert json.loads(reply.decode("latin-1")) == [chr(one) * length for one in text]


@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.parametrize("whom", ["worker", "both"])
def test_next_script_runs_after_the_idle_lua_process_was_killed_or_paused(evaluate, whom, number):
    assert evaluate("return 1") == 1
    server = workers._idle[-1]
    os.kill(server.worker_pid if whom == "worker" else -server._process.pid, number)
    assert evaluate("return 2") == 2


@pytest.mark.extended
def test_unresponsive_lua_process_is_replaced(evaluate, monkeypatch):
    assert evaluate("return 1") == 1
    os.kill(workers._idle[-1].worker_pid, signal.SIGSTOP)
    with monkeypatch.context() as patch:
        patch.setattr(workers, "MAX_SILENCES", 1)
        assert "did not answer" in (reply := str(evaluate("return 2")))
    assert reply.endswith(runner.NO_EFFECT)
    assert evaluate("return 3") == 3


def test_error_of_a_script_killed_from_outside_names_the_signal(evaluate, monkeypatch, caplog):
    assert evaluate("return 1") == 1
    server = workers._idle[-1]
    monkeypatch.setattr(runner, "MAX_SCRIPT_S", 30)
    monkeypatch.setattr(server, "_signal", lambda _: os.kill(server.worker_pid, signal.SIGKILL))
    cell = Cell(b"k", Limits(), 1000, b"old", 1)
    reply = str(evaluate("redis.call('del', KEYS[1]) while true do end", cell))
    assert "signal 9" in reply and "signal 9" in caplog.text and cell.value == b"old"


@pytest.mark.extended
def test_installing_another_release_does_not_affect_lua_workers_that_are_already_running(
    evaluate, monkeypatch
):
    assert evaluate("return 1") == 1
    monkeypatch.setattr(workers, "installed_code", lambda: "another")
    assert str(evaluate("return ('x'):rep(2^20):match(('x?'):rep(2^20))")).startswith(
        runner.STOPPED
    )
    assert evaluate("return 2") == 2
    workers.close_processes()
    assert "run `dynamo-ray upgrade`" in str(evaluate("return 3"))


def test_lua_worker_starts_even_if_an_installed_package_shadows_a_stdlib_module(
    evaluate, tmp_path, monkeypatch
):
    (tmp_path / "enum.py").write_text("raise ImportError('this is enum34')")
    monkeypatch.setattr(workers, "_PACKAGES", str(tmp_path))
    monkeypatch.syspath_prepend(Path(runner.__file__).parents[4])
    workers.close_processes()
    assert evaluate("return 1") == 1


def test_lua_scripts_run_even_if_sys_path_contains_pathlib_objects(evaluate, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path, tmp_path])
    workers.close_processes()
    assert evaluate("return 1") == 1


def test_lua_processes_exit_when_their_sockets_to_the_coordinator_close(evaluate):
    evaluate("return 1")
    server = workers._idle.pop()
    server._control.socket.close()
    server._worker.socket.close()
    assert server._process.wait(60) == 0


# These scripts take memory only in Python's code, which Lua's own limit does not see.
WITHOUT_ADDRESS_LIMIT = [
    "cjson.decode('[' .. ('[],'):rep(2^21) .. '1]')",
    "cjson.encode(('\\0'):rep(2^24))",
    "local s, t = '[' .. ('[1,2,3,4,5,6,7,8],'):rep(1e4) .. '1]', {('x'):rep(2^24), 2, 3, 4}"
    " for i = 5, 64 do t[i] = 0 end for i = 2, 64 do t[i] = cjson.decode(s) end",
]


@pytest.mark.extended
def test_script_memory_is_limited_even_without_the_kernels_limit():
    """As on macOS, which does not enforce RLIMIT_AS. The timer is off too."""
    program = """if True:
        import os, sys
        from dynamo_ray.add_ons.redis.lua.interpreter import Interpreter
        interpreter = Interpreter()
        for source in sys.argv[1:]:
            if not (worker := os.fork()):
                interpreter.run(interpreter.compile(source.encode()), [], [], None)
                os._exit(0)
            _, status, usage = os.wait4(worker, 0)
            print(os.waitstatus_to_exitcode(status), usage.ru_maxrss)
    """
    command = [sys.executable, "-c", program, *WITHOUT_ADDRESS_LIMIT]
    for line in subprocess.check_output(command, timeout=100).splitlines():
        code, peak = map(int, line.split())
        assert code == NO_MEMORY_EXIT
        assert peak * (1 if sys.platform == "darwin" else 1024) < 300 * 2**20


def test_unpack_takes_its_bounds_as_text_as_they_come_in_argv(evaluate):
    assert evaluate("return {unpack({7, 8, 9}, '2', '2')}") == [8]


def test_time_in_a_script_follows_the_coordinators_clock(evaluate):
    assert int(evaluate("return redis.call('time')[1]", wall_s=0.0)) < 86_400


def test_metamethods_of_a_table_returned_by_a_lua_script_do_not_run(evaluate):
    assert evaluate("return setmetatable({7}, {__index = function() while true do end end})") == [7]


@pytest.mark.parametrize(
    "name", "python os io debug require load loadstring dofile setfenv getfenv _G coroutine".split()
)
def test_lua_sandbox_blocks_unsafe_globals(evaluate, name):
    error = str(evaluate(f"return {name}"))
    assert f"nonexistent global variable '{name}'" in error or f"{name} is not supported" in error


@pytest.mark.parametrize(
    "source",
    [
        "counter = 1",
        "redis.call = nil",
        "rawset(redis, 'call', 1)",
        "string.rep = nil",
        "rawset(select(2, pairs(math)), 'pi', 3)",
        "getmetatable('').__index.rep = nil",
        "getmetatable(cjson.null).__gc = error",
        "\x1bLuaQ",
    ],
)
def test_script_cannot_change_what_other_scripts_see(evaluate, source):
    assert isinstance(evaluate(source), CommandError)


def test_cache_evicts_the_least_recently_used_script(monkeypatch):
    monkeypatch.setattr(script_cache, "MAX_SCRIPTS", 3)
    cache = ScriptCache()
    used, unused = (cache.load(b"return '%b'" % name, new_budget()) for name in (b"u", b"un"))
    for n in range(10):
        assert cache.find(used) is not None
        cache.load(b"return %d" % n, new_budget())
    assert cache.find(unused) is None and len(cache._scripts) == 3


def test_without_lupa_the_error_says_what_to_install(monkeypatch):
    monkeypatch.setattr(script_cache, "find_spec", lambda name: None)
    with pytest.raises(CommandError, match="pip install lupa"):
        ScriptCache().load(b"return 1", new_budget())
