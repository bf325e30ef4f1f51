-- `cjson.encode`, with the rules that it has in Redis. This file returns the function.

local NULL, MAX_DEPTH = ...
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

local function encode(value, depth)
  local kind = type(value)
  if kind == "string" then return '"' .. gsub(value, '[%z\1-\31"\\/\127]', ESCAPES) .. '"' end
  if kind == "number" and value > -huge and value < huge then return format("%.14g", value) end
  if kind == "boolean" then return value and "true" or "false" end
  if value == nil or value == NULL then return "null" end
  if kind ~= "table" then error("Cannot serialise a function, NaN or infinity", 0) end
  if depth > MAX_DEPTH then error("Cannot serialise, excessive nesting (" .. depth .. ")", 0) end
  local parts, length = {}, array_length(value)
  for at = 1, length do parts[at] = encode(rawget(value, at), depth + 1) end
  if length > 0 then return "[" .. concat(parts, ",") .. "]" end
  for key, item in next, value do
    if type(key) == "number" then key = encode(key, depth) end
    if type(key) ~= "string" then
      error("Cannot serialise table: a key must be a number or string", 0)
    end
    length = length + 1
    parts[length] = encode(key, depth) .. ":" .. encode(item, depth + 1)
  end
  return "{" .. concat(parts, ",") .. "}"
end

return function(value) return encode(value, 1) end
