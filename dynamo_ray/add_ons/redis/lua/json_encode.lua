-- `cjson.encode`, with the rules that it has in Redis. This file returns the function.

local NULL, MAX_DEPTH, encode_long_string = ...
local MAX_PARTS = 2000
local LONG = 100  -- for a longer string, the call to Python is faster than gsub
local type, next, rawget, error = type, next, rawget, error
local format, gsub, concat, huge = string.format, string.gsub, table.concat, math.huge

local ESCAPES = {
  ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\127"] = "\\u007f",
  ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r", ["\t"] = "\\t",
}
for byte = 0, 31 do
  local character = string.char(byte)
  ESCAPES[character] = ESCAPES[character] or format("\\u%04x", byte)
end

-- Returns the length of a table that is an array, or else 0.
local function array_length(fields)
  local count, last = 0, 0
  for key in next, fields do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    count = count + 1
    if key > last then last = key end
  end
  if last > 10 and last > 2 * count then
    error("Cannot serialise table: excessively sparse array", 0)
  end
  return last
end

local function quoted(text)
  if #text > LONG then return (select(2, encode_long_string(text))) end
  return '"' .. gsub(text, '[%z\1-\31"\\/\127]', ESCAPES) .. '"'
end

local function scalar(value, kind)
  if kind == "string" then return quoted(value) end
  if kind == "number" and value > -huge and value < huge then return format("%.14g", value) end
  if kind == "boolean" then return value and "true" or "false" end
  if value == nil or value == NULL then return "null" end
  error("Cannot serialise a function, NaN or infinity", 0)
end

-- All levels add to one list of parts, so that nesting does not copy the text again and again.
-- Returns the new number of parts. Full lists are joined and moved to `chunks`.
local function encode(value, depth, before, parts, count, chunks)
  if count > MAX_PARTS then chunks[#chunks + 1], count = concat(parts, "", 1, count), 0 end
  local kind = type(value)
  parts[count + 1] = before
  if kind ~= "table" then
    parts[count + 2] = scalar(value, kind)
    return count + 2
  end
  if depth > MAX_DEPTH then error("Cannot serialise, excessive nesting (" .. depth .. ")", 0) end
  local length, comma = array_length(value), ""
  parts[count + 2], count = length > 0 and "[" or "{", count + 2
  for at = 1, length do
    count, comma = encode(rawget(value, at), depth + 1, comma, parts, count, chunks), ","
  end
  if length == 0 then
    for key, item in next, value do
      if type(key) == "number" then key = scalar(key, "number") end
      if type(key) ~= "string" then
        error("Cannot serialise table: a key must be a number or string", 0)
      end
      count, comma = encode(item, depth + 1, comma .. quoted(key) .. ":", parts, count, chunks), ","
    end
  end
  parts[count + 1] = length > 0 and "]" or "}"
  return count + 1
end

return function(value)
  local kind = type(value)
  if kind ~= "table" then return scalar(value, kind) end
  local parts, chunks = {}, {}
  local last = concat(parts, "", 1, encode(value, 1, "", parts, 0, chunks))
  if #chunks == 0 then return last end
  chunks[#chunks + 1] = last
  return concat(chunks)
end
