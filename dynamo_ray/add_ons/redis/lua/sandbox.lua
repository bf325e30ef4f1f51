-- The environment of clients' scripts. It gives them no access to Python, files or other scripts.
-- lua_interpreter.py runs this file once, and gets the functions `compile` and `run`.

local call_command, sha1hex, json_decode, json_encode, NULL, MAX_COMMAND_BYTES, REDIS_VERSION = ...
local MAX_UNPACKED = 8000
local OUT_OF_MEMORY = "not enough memory"
local ONLY_IN_REDIS = {
  bit = true, cmsgpack = true, struct = true, os = true, coroutine = true, loadstring = true,
  load = true, collectgarbage = true, gcinfo = true, getfenv = true, setfenv = true, _G = true,
}
local pcall, error, type, next = pcall, error, type, next

-- The error that stops the running script, which it cannot catch, and the feature that it lacks.
local stop_error, missing_feature

local function stop(message)
  stop_error = message
  error(message, 0)
end

-- The views are userdata rather than tables, so that not even rawset can change them.
-- The scripts' `type`, `pairs`, `next` and `rawget` treat them as tables.
local fields_of = {}

local function read_only(fields, on_missing)
  local view = newproxy(true)
  local meta = getmetatable(view)
  meta.__index = setmetatable(fields, {__index = on_missing})
  meta.__newindex = function() error("Attempt to modify a readonly table", 2) end
  meta.__metatable = false
  fields_of[view] = fields
  return view
end

local function unsupported(feature)
  missing_feature = feature
  stop("the script has been stopped")
end

local function unsupported_in(library)
  return function(_, name) unsupported(library .. "." .. tostring(name)) end
end

local function copy_of(library)
  local fields = {}
  for name, value in pairs(library) do fields[name] = value end
  return fields
end

-- Wraps a Python function of a string, which returns a success flag and a result or a message.
local function checked(python_function)
  return function(text)
    if type(text) == "number" then text = tostring(text) end
    if type(text) ~= "string" then error("string expected, got " .. type(text), 2) end
    local ok, result = python_function(text)
    if not ok then error(result, 2) end
    return result
  end
end

local function reply_to(...)
  -- Python copies each argument, although many of them may be the same string.
  local arguments, size = {...}, 0
  for at = 1, select("#", ...) do
    local kind = type(arguments[at])
    if kind == "string" then
      size = size + #arguments[at]
    elseif kind ~= "number" then  -- handing it to Python could hit the limit on memory
      return {err = "ERR Lua redis lib command arguments must be strings or integers"}
    end
  end
  if size > MAX_COMMAND_BYTES then stop(OUT_OF_MEMORY) end
  local _, reply = call_command(...)
  if reply == nil then stop("the script has been stopped") end
  return reply
end

local function pass_on_stop(ok, first)
  if stop_error or (not ok and first == OUT_OF_MEMORY) then stop(stop_error or first) end
end

local function next_field(fields, key)
  return next(fields_of[fields] or fields, key)
end

local function finish_xpcall(handler, ok, ...)
  pass_on_stop(ok, (...))
  if ok then return true, ... end
  return false, handler((...))
end

local function finish_pcall(ok, first, ...)
  pass_on_stop(ok, first)
  -- As in Redis, a script that catches the error of a command gets its text.
  if not ok and type(first) == "table" and type(rawget(first, "err")) == "string" then
    return false, first.err
  end
  return ok, first, ...
end

string.dump = nil
getmetatable("").__metatable = false
getmetatable(NULL).__metatable = false

local major, minor, patch = string.match(REDIS_VERSION, "(%d+)%.(%d+)%.(%d+)")
local globals = {
  assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next_field,
  rawequal = rawequal, rawset = rawset, select = select, setmetatable = setmetatable,
  tonumber = tonumber, tostring = tostring, _VERSION = _VERSION,
  type = function(value) return fields_of[value] and "table" or type(value) end,
  pairs = function(fields)
    if fields_of[fields] then return next_field, fields, nil end
    return pairs(fields)
  end,
  rawget = function(fields, key) return rawget(fields_of[fields] or fields, key) end,
  pcall = function(...) return finish_pcall(pcall(...)) end,
  -- The built-in xpcall would run its handler also for an error that stops the script.
  xpcall = function(body, handler) return finish_xpcall(handler, pcall(body)) end,
  unpack = function(list, first, last)
    first, last = tonumber(first or 1), tonumber(last or #list)
    if not (last - first < MAX_UNPACKED and first > -2^30 and last < 2^30) then
      error("too many results to unpack", 2)
    end
    return unpack(list, first, last)
  end,
  math = read_only(copy_of(math)),
  string = read_only(copy_of(string)),
  table = read_only(copy_of(table)),
  cjson = read_only(
    {encode = json_encode, decode = checked(json_decode), null = NULL},
    unsupported_in("cjson")
  ),
  redis = read_only({
    call = function(...)
      local reply = reply_to(...)
      if type(reply) == "table" and reply.err then error(reply) end
      return reply
    end,
    pcall = reply_to,
    error_reply = function(text)
      return {err = string.find(text, " ") and text or "ERR " .. text}
    end,
    status_reply = function(text) return {ok = text} end,
    sha1hex = checked(sha1hex),
    setresp = function(version)
      if version ~= 2 then unsupported("redis.setresp(3)") end
    end,
    replicate_commands = function() return true end,
    set_repl = function() end,  -- every write is replicated
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    log = function() end,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REDIS_VERSION = REDIS_VERSION,
    REDIS_VERSION_NUM = major * 65536 + minor * 256 + patch,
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

local function run(script, keys, arguments)
  globals.KEYS, globals.ARGV, stop_error, missing_feature = keys, arguments, nil, nil
  local ok, result = pcall(script)
  globals.KEYS, globals.ARGV = nil, nil
  return ok, result, missing_feature
end

return compile, run
