-- Posts the lines of a file in turn. Arguments: FILE [HEADER VALUE]...
require("common")

local requests, count = {}, 0

function init(arguments)
  local headers = {["Content-Type"] = "application/json"}
  for index = 2, #arguments, 2 do headers[arguments[index]] = arguments[index + 1] end
  for body in io.lines(arguments[1]) do requests[#requests + 1] = wrk.format("POST", nil, headers, body) end
  is_unique = unique(requests[1]) ~= requests[1]
end

function request()
  count = count % #requests + 1
  return is_unique and unique(requests[count]) or requests[count]
end
