-- Turns revisions into numbers and encodes them with lua-cjson, as APISIX does. That library prints 14 digits.
local cjson = require("cjson")
local KEY = "bHVh"

local function post(path, body, seconds)
  local command = "curl -sN --max-time %d -d '%s' http://%s/v3/%s"
  return io.popen(command:format(seconds or 10, cjson.encode(body), arg[1], path))
end

local function call(path, body)
  local response = post(path, body)
  local decoded = cjson.decode(response:read("*a"))
  response:close()
  return decoded
end

local put = { key = KEY, value = KEY }
local first = tonumber(call("kv/put", put).header.revision)
for _ = 1, 100 do
  local revision = tonumber(call("kv/range", { key = KEY }).kvs[1].mod_revision)
  local compare = { key = KEY, target = "MOD", mod_revision = revision }
  assert(call("kv/txn", { compare = { compare }, success = { { request_put = put } } }).succeeded)
end

local events = 0
for line in post("watch", { create_request = { key = KEY, start_revision = first + 1 } }, 2):lines() do
  events = events + #(cjson.decode(line).result.events or {})
end
assert(events == 100, events)
print(("cjson: 100 conditional writes after revision %.0f, and a watch saw each"):format(first))
