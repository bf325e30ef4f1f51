-- The environment of clients' scripts. It gives them no access to Python, files or other scripts.
-- lua.py runs this file once, and gets the functions `compile` and `run`.

local call_command, is_overdue, refuse, sha1hex, json_encode, json_decode, NULL, REDIS_VERSION = ...
local MAX_UNPACKED = 8000
local INSTRUCTIONS_PER_CHECK = 500
local ONLY_IN_REDIS = {
  bit = true, cmsgpack = true, struct = true, os = true, coroutine = true, loadstring = true,
  load = true, collectgarbage = true, gcinfo = true, getfenv = true, setfenv = true, _G = true,
}
local sethook, pcall, error, type = debug.sethook, pcall, error, type

-- The views are userdata rather than tables, so that not even rawset can change them.
local function read_only(fields, on_missing)
  local view = newproxy(true)
  local meta = getmetatable(view)
  meta.__index = setmetatable(fields, {__index = on_missing})
  meta.__newindex = function() error("Attempt to modify a readonly table", 2) end
  meta.__metatable = false
  return view
end

local function unsupported(feature)
  refuse(feature)
  error("the script has been stopped", 0)
end

local function unsupported_in(library)
  return function(_, name) unsupported(library .. "." .. tostring(name)) end
end

local function copy_of(library)
  local fields = {}
  for name, value in pairs(library) do fields[name] = value end
  return fields
end

-- Wraps a Python function, which returns a success flag and then a result or an error message.
local function checked(python_function)
  return function(...)
    local ok, result = python_function(...)
    if not ok then error(result, 2) end
    return result
  end
end

local function finish_xpcall(handler, ok, ...)
  if ok then return true, ... end
  return false, handler((...))
end

local function finish_pcall(ok, first, ...)
  -- As in Redis, a script that catches the error of a command gets its text.
  if not ok and type(first) == "table" and type(rawget(first, "err")) == "string" then
    return false, first.err
  end
  return ok, first, ...
end

string.dump = nil
getmetatable("").__metatable = false
getmetatable(NULL).__metatable = false

local globals = {
  assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next,
  pairs = pairs, rawequal = rawequal, rawget = rawget, rawset = rawset, select = select,
  setmetatable = setmetatable, tonumber = tonumber, tostring = tostring, type = type,
  _VERSION = _VERSION,
  pcall = function(...) return finish_pcall(pcall(...)) end,
  -- The built-in xpcall may run its handler inside the hook, where no limit applies.
  xpcall = function(body, handler) return finish_xpcall(handler, pcall(body)) end,
  unpack = function(list, first, last)
    first, last = first or 1, last or #list
    if not (last - first < MAX_UNPACKED and first > -2^30 and last < 2^30) then
      error("too many results to unpack", 2)
    end
    return unpack(list, first, last)
  end,
  math = read_only(copy_of(math)),
  string = read_only(copy_of(string)),
  table = read_only(copy_of(table)),
  cjson = read_only(
    {encode = checked(json_encode), decode = checked(json_decode), null = NULL},
    unsupported_in("cjson")
  ),
  redis = read_only({
    call = function(...)
      local reply = call_command(...)
      if type(reply) == "table" and reply.err then error(reply) end
      return reply
    end,
    pcall = function(...) return call_command(...) end,
    error_reply = function(text)
      return {err = string.find(text, " ") and text or "ERR " .. text}
    end,
    status_reply = function(text) return {ok = text} end,
    sha1hex = checked(sha1hex),
    setresp = function(version)
      if version ~= 2 then unsupported("redis.setresp(3)") end
    end,
    replicate_commands = function() return true end,
    log = function() end,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REDIS_VERSION = REDIS_VERSION,
  }, unsupported_in("redis")),
}
globals.server = globals.redis

local environment = setmetatable({}, {
  __index = read_only(globals, function(_, name)
    if ONLY_IN_REDIS[name] then unsupported(name) end
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end),
  __newindex = function() error("Attempt to modify a readonly table", 2) end,
})

local function compile(source)
  -- Lua 5.1 can free the chunk's name while it parses, if the collector runs.
  collectgarbage("stop")
  local script, problem = loadstring(source, "@user_script")
  collectgarbage("restart")
  return script and setfenv(script, environment), problem
end

local run

local function stop()
  -- Fail at every instruction, so that no pcall of the script can continue.
  if debug.getinfo(2, "f").func ~= run then error("the script has been stopped", 0) end
end

local function check()
  if is_overdue() then sethook(stop, "", 1) end
end

function run(script, keys, arguments)
  globals.KEYS, globals.ARGV = keys, arguments
  sethook(check, "", INSTRUCTIONS_PER_CHECK)
  local ok, result = pcall(script)
  sethook()
  globals.KEYS, globals.ARGV = nil, nil
  return ok, result
end

return compile, run
