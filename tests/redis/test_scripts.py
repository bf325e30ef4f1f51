"""Tests of the limits and the isolation of Lua scripts."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from dynamo_ray.core.redis.budget import Budget, Budgets
from dynamo_ray.core.redis.cell import Cell, CommandError
from dynamo_ray.core.settings import Limits
from dynamo_ray.redis import lua, scripts
from dynamo_ray.redis.scripts import ScriptCache


def new_budget():
    return Budget(Budgets(lambda: 0.0, lambda call: None))


@pytest.fixture
def evaluate():
    def evaluate(source, cell=None, budget=None):
        def call(words):
            cell.put(words[-1])

        return lua.run(source.encode(), [b"k"], [], cell, call, budget or new_budget())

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
    # Each of these spends its time in one call of C code, or overflows the C stack there.
    "return ('a'):rep(100):find(('a*'):rep(20) .. 'b')",
    "return ('a'):rep(2^23):find(('a'):rep(2^22) .. 'b', 1, true)",
    "return ('a'):rep(2^22):match(('a?'):rep(2^22))",
    "table.insert({}, -2^31, 1)",
    "local s, t = ('x'):rep(2^24), {} for i = 1, 1e5 do t[i] = s end table.sort(t)",
]


@pytest.mark.parametrize("source", ENDLESS)
def test_script_over_its_limits_is_stopped_without_effect(evaluate, source):
    cell = Cell(b"k", Limits(), 1000, b"old", 1)
    reply = evaluate(f"redis.call('set', KEYS[1], 'new') {source}", cell)
    assert str(reply) == lua.STOPPED + lua.NO_EFFECT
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
def test_value_without_a_counterpart_gives_an_error(evaluate, source):
    assert isinstance(evaluate(source), CommandError)
    assert evaluate("return 1") == 1


def test_scripts_that_share_a_budget_stop_once_it_is_spent(evaluate):
    budget = new_budget()
    assert evaluate("return 1", budget=budget) == 1
    for source in ("while true do end", "return 1"):
        assert str(evaluate(source, budget=budget)).startswith(lua.STOPPED)


def test_script_after_the_loss_of_the_process_gets_a_new_one(evaluate):
    assert evaluate("return 1") == 1
    process = lua._idle[-1]._process
    process.kill()
    process.wait()
    assert evaluate("return 2") == 2


def test_installed_backport_does_not_hide_the_standard_library(evaluate, tmp_path, monkeypatch):
    (tmp_path / "enum.py").write_text("raise ImportError('this is enum34')")
    monkeypatch.setattr(lua, "_PACKAGES", str(tmp_path))
    monkeypatch.syspath_prepend(Path(lua.__file__).parents[2])
    lua.close_processes()
    assert evaluate("return 1") == 1


def test_paused_process_does_not_block_for_ever(evaluate):
    assert evaluate("return 1") == 1
    lua._idle[-1]._socket.settimeout(0.2)
    os.kill(lua._idle[-1]._process.pid, signal.SIGSTOP)
    assert str(evaluate("return 2")).endswith(lua.NO_EFFECT)
    assert evaluate("return 3") == 3


def test_process_ends_with_its_connection(evaluate):
    evaluate("return 1")
    process = lua._idle.pop()
    process._socket.close()
    assert process._process.wait(60) == 0


def test_metamethods_of_a_reply_do_not_run(evaluate):
    assert evaluate("return setmetatable({7}, {__index = function() while true do end end})") == [7]


@pytest.mark.parametrize(
    "name", "python os io debug require load loadstring dofile setfenv getfenv _G coroutine".split()
)
def test_script_has_no_access_to_the_process(evaluate, name):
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
    monkeypatch.setattr(scripts, "MAX_SCRIPTS", 3)
    cache = ScriptCache()
    used, unused = (cache.load(b"return '%b'" % name, new_budget()) for name in (b"u", b"un"))
    for n in range(10):
        assert cache.find(used) is not None
        cache.load(b"return %d" % n, new_budget())
    assert cache.find(unused) is None and len(cache._scripts) == 3


def test_without_lupa_the_error_says_what_to_install(monkeypatch):
    monkeypatch.setattr(scripts, "find_spec", lambda name: None)
    with pytest.raises(CommandError, match=r"pip install 'dynamo-ray\[lua\]'"):
        ScriptCache().load(b"return 1", new_budget())
