-- wrk script: sends the lines of a file, each METHOD PATH BODY, in turn. When it is done, one line of JSON follows.
--
--   wrk -t 1 -c 64 -d 3s -s bench/costs/requests.lua URL -- FILE

local requests = {}
local place = 0

function init(arguments)
  local headers = {["Content-Type"] = "application/json", ["Prefer"] = "return=minimal"}
  for line in io.lines(arguments[1]) do
    local method, path, body = line:match("^(%S+) (%S+) (.*)$")
    requests[#requests + 1] = wrk.format(method, path, headers, body)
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
