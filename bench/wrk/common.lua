-- What all scripts share: the run ends with one line of JSON.

local serial, threads = 0, {}

-- A script whose requests are not one message each counts its messages in the global `messages`.
function setup(thread)
  threads[#threads + 1] = thread
end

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
    '\n{"count": %d, "seconds": %.3f, "p50_ms": %.3f, "p99_ms": %.3f, "errors": %d}\n',
    threads[1]:get("messages") or summary.requests,
    summary.duration / 1e6, latency:percentile(50) / 1e3, latency:percentile(99) / 1e3,
    errors.connect + errors.read + errors.write + errors.status + errors.timeout
  ))
end
