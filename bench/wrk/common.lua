-- What all scripts share: the run ends with one line of JSON.

local serial = 0

-- Replaces twelve at signs by a new number, for a header that real clients never repeat.
function unique(request)
  local start = request:find("@@@@@@@@@@@@", 1, true)
  if not start then return request end
  serial = serial + 1
  return request:sub(1, start - 1) .. string.format("%012d", serial) .. request:sub(start + 12)
end

function done(summary, latency)
  local errors = summary.errors
  io.write(string.format(
    '\n{"requests": %d, "seconds": %.3f, "p50_ms": %.3f, "p99_ms": %.3f, "errors": %d}\n',
    summary.requests, summary.duration / 1e6, latency:percentile(50) / 1e3, latency:percentile(99) / 1e3,
    errors.connect + errors.read + errors.write + errors.status + errors.timeout
  ))
end
