-- Publishes one message per request, as programs and proxies do. Arguments: SHAPE TOPICS TAG TEXT
require("common")

local count = 0

function init(arguments) shape, topics, tag, text = arguments[1], tonumber(arguments[2]), arguments[3], arguments[4] end

local function has(part) return shape == part or shape == "all" end

function request()
  count = count + 1
  local headers, fields = {["Content-Type"] = "application/json"}, ""
  if has("proxied") then headers["X-Forwarded-For"], headers["X-Request-Id"] = "192.0.2." .. count % 250, tag .. count end
  if has("keyed") then headers["Idempotency-Key"] = tag .. "-" .. count end
  if has("traced") then headers["traceparent"] = string.format("00-%032x-%016x-00", count, count) end
  if has("headers") then fields = ',"headers":{"type":"order","n":"' .. count .. '"}' end
  if shape == "delayed" then fields = ',"delayMs":600000' end
  local priority = count % 5 == 0 and "high" or "low"
  local body = string.format('{"message":{"id":%d,"p":"%s"},"priority":"%s"%s}', count, text, priority, fields)
  return wrk.format("POST", string.format("/v1/topics/%s-%d/messages", shape, count % topics), headers, body)
end
