-- wrk script: each request takes up to MAX messages: `pull` leases them and acknowledges those of an earlier pull,
-- `consume` and `commit` (a pull with autoCommit) settle them at once.
-- Connections share a consumer, and take the next one when it has seen the backlog.
--
--   wrk -t 1 -c 8 -d 3s -s bench/peers/take.lua http://127.0.0.1:8081 -- pull NAME REQUESTS MAX ACCEPT
--
-- NAME makes the consumers' names unique, REQUESTS is how many times MAX messages the backlog has. When it is done, one
-- line of JSON follows.

local ffi = require("ffi")
local count = 0
local leases = {}

function init(arguments)
  mode, name, requests = arguments[1], arguments[2], tonumber(arguments[3])
  wrk.headers["Content-Type"] = "application/json"
  MAX, wrk.headers["Accept"] = tonumber(arguments[4]), arguments[5]
  if mode == "pull" then response = arguments[5]:find("json") and remember or remember_compact end
end

function request()
  local consumer = string.format("%s-%d", name, math.floor(count / requests))
  count = count + 1
  if mode == "consume" then
    return wrk.format("GET", string.format("/topic/bench/consume?consumerID=%s&batch=%d", consumer, MAX))
  end
  local body = string.format('{"max":%d,"ack":%s}', MAX, table.remove(leases) or "[]")
  if mode == "commit" then body = string.format('{"max":%d,"autoCommit":true}', MAX) end
  return wrk.format("POST", "/v1/topics/bench/consumers/" .. consumer .. "/pull", nil, body)
end

-- They stand at the end of the answer.
function remember(status, headers, body)
  leases[#leases + 1] = body:match('"leases": ?(%[[^%]]*%])', math.max(1, #body - 1000))
end

-- One id for each group (docs/compact.md).
function remember_compact(status, headers, body)
  local ids, at = {}, 0
  while at < #body do
    local size, number, partition, offset = numbers(body, at)
    local nonce = string.format(("%02x"):rep(16), body:byte(at + 53, at + 68))
    ids[#ids + 1] = string.format('"%d.%d-%d.%s"', partition, offset, offset + number - 1, nonce)
    at = at + 69 + body:byte(at + 69) + size
  end
  leases[#leases + 1] = "[" .. table.concat(ids, ",") .. "]"
end

function numbers(body, at)
  local words = ffi.cast("const uint32_t *", ffi.cast("const char *", body) + at)
  return words[0], words[1], words[2], words[3]
end

function done(summary, latency)
  local errors = summary.errors
  io.write(string.format(
    '\n{"requests": %d, "seconds": %.3f, "p50_ms": %.2f, "p99_ms": %.2f, "errors": %d}\n',
    summary.requests, summary.duration / 1e6, latency:percentile(50) / 1e3, latency:percentile(99) / 1e3,
    errors.connect + errors.read + errors.write + errors.status + errors.timeout
  ))
end
