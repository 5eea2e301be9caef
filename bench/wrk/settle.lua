-- Takes one message, and settles it with a second request.
-- Arguments: PATTERN (finds the handle in a response), then PATH TARGET BODY of both requests, then [HEADER VALUE]...
-- The second body has %s in place of the handle. TARGET is the header X-Amz-Target, or empty.
require("common")

local handles, headers = {}, {{}, {}}

function init(arguments)
  pattern, path, body = arguments[1], arguments[5], arguments[7]
  messages = 0
  for request = 1, 2 do
    local own = headers[request]
    own["Content-Type"] = "application/json"
    if arguments[3 * request] ~= "" then own["X-Amz-Target"] = arguments[3 * request] end
    for index = 8, #arguments, 2 do own[arguments[index]] = arguments[index + 1] end
  end
  take = wrk.format("POST", arguments[2], headers[1], arguments[4])
end

function request()
  local handle = table.remove(handles)
  return unique(handle and wrk.format("POST", path, headers[2], string.format(body, handle)) or take)
end

function response(status, _, text)
  local handle = text:match(pattern)
  if handle then handles[#handles + 1], messages = handle, messages + 1 end
end
