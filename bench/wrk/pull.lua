-- Pulls messages and acknowledges those of an earlier pull. Arguments: NAME REQUESTS MAX
-- The connections share a consumer, and move on to a new one after REQUESTS pulls, when it has seen the backlog.
require("common")

local count, leases = 0, {}

function init(arguments)
  name, requests, max = arguments[1], tonumber(arguments[2]), tonumber(arguments[3])
  messages = 0
  wrk.headers["Content-Type"] = "application/json"
end

function request()
  local path = string.format("/v1/topics/bench/consumers/%s-%d/pull", name, math.floor(count / requests))
  count = count + 1
  return wrk.format("POST", path, nil, string.format('{"max":%d,"ack":%s}', max, table.remove(leases) or "[]"))
end

function response(status, headers, body)
  local last, at = 1, body:find('"deliveryCount"', 1, true)
  while at do
    messages, last, at = messages + 1, at, body:find('"deliveryCount"', at + 1, true)
  end
  -- The list follows the deliveries. It is long if they are redeliveries, which come from many leases.
  leases[#leases + 1] = body:match('"leases": ?(%[[^%]]*%])', last)
end
