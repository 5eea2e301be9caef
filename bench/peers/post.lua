-- wrk script: POSTs the bodies in a file, one after the other, again and again.
--
--   wrk -t 1 -c 64 -d 3s -s bench/peers/post.lua URL -- FILE TYPE [PREFER]
--
-- Each body follows a line with its length. TYPE and PREFER are headers. When it is done, one line of JSON follows.

local requests = {}
local place = 0

function init(arguments)
  local headers = {["Content-Type"] = arguments[2], ["Prefer"] = arguments[3]}
  local file = io.open(arguments[1], "rb")
  for length in file:lines() do
    requests[#requests + 1] = wrk.format("POST", nil, headers, file:read(tonumber(length)))
  end
end

function request()
  place = place % #requests + 1
  return requests[place]
end

function done(summary, latency)
  local errors = summary.errors
  io.write(string.format(
    '\n{"requests": %d, "seconds": %.3f, "p50_ms": %.2f, "p99_ms": %.2f, "errors": %d}\n',
    summary.requests, summary.duration / 1e6, latency:percentile(50) / 1e3, latency:percentile(99) / 1e3,
    errors.connect + errors.read + errors.write + errors.status + errors.timeout
  ))
end
