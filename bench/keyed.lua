-- wrk script: POSTs one file again and again, each time with a new Idempotency-Key.
--
--   wrk -t 1 -c 4 -d 3s -s bench/keyed.lua URL -- FILE PREFIX_OF_KEYS

dofile(debug.getinfo(1, "S").source:match("^@(.-)keyed%.lua$") .. "peers/post.lua") -- For `done`.

local body, prefix
local count = 0

function init(arguments)
  body, prefix = io.lines(arguments[1])(), arguments[2]
end

function request()
  count = count + 1
  local headers = {["Content-Type"] = "application/json", ["Prefer"] = "return=minimal", ["Idempotency-Key"] = prefix .. count}
  return wrk.format("POST", nil, headers, body)
end
