-- Generates wrk's requests and its report for tools/compare.sh. load.py sets the environment:
--
--   BENCH_NODES        host:port,…: thread i loads the i-th of them, in turn
--   BENCH_LOAD         check | keyed | batch | log; a batch has a key too
--   BENCH_IDENTIFIERS  how many identifiers, or users of the log
--   BENCH_WINDOW_MS    the window of the limit
--   BENCH_BATCH_CHECKS the number of checks per batch
--   BENCH_RUN          the prefix of idempotency keys, unique to each run
--   BENCH_VERIFY       1: verify every response (slower, so used only for the warm-up)
--
-- `done` prints one line of JSON, after everything that wrk itself prints.

local nodes = {}
for host, port in os.getenv("BENCH_NODES"):gmatch("([^:,]+):(%d+)") do
   nodes[#nodes + 1] = { host = host, port = port }
end
local load = os.getenv("BENCH_LOAD")
local identifiers = tonumber(os.getenv("BENCH_IDENTIFIERS"))
local window_ms = os.getenv("BENCH_WINDOW_MS")
local checks = load == "batch" and tonumber(os.getenv("BENCH_BATCH_CHECKS")) or 1
-- Batches are always verified, because their status is 200 even if a check fails.
local verify = os.getenv("BENCH_VERIFY") == "1" or load == "batch"

-- A limit that is never reached.
local ADMITTED = '{"identifier":"%s-%d","config":{"requests":1000000000,"windowMs":%s},'
   .. '"type":"wix"}'
-- The lifetime of an idempotency key, as our clients set it.
local TTL_S = 65

-- The size of each log entry's `details`.
local DETAILS_BYTES = 300
local ENTRY = '{"type":"wix_request","action":"api_call","userId":"user-%d","ip":"192.168.1.1",'
   .. '"details":%s}'

local threads = {}

-- wrk calls this in its main Lua state for each thread, before the thread runs `init`.
function setup(thread)
   threads[#threads + 1] = thread
   local node = nodes[(#threads - 1) % #nodes + 1]
   thread.addr = wrk.lookup(node.host, node.port)[1]
   thread:set("number", #threads)
end

local function post(path, body)
   return wrk.format("POST", path, { ["Content-Type"] = "application/json" }, body)
end

-- Returns the part of a request after its idempotency key.
local function after_key(body)
   return ('";ttl=%s\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s'):format(
      TTL_S, #body, body)
end

-- All requests are built in advance, so that sending one costs almost no CPU time.
local plain = {}
-- The request text up to the idempotency key's sequence number. `plain` contains the rest.
local before_key

function init()
   -- A fixed seed makes runs reproducible.
   math.randomseed(number)
   local prefix = '{"path":"/api/wix/content","method":"POST","status":200,"note":"'
   local details = prefix .. ("x"):rep(DETAILS_BYTES - #prefix - 2) .. '"}'
   if load == "keyed" or load == "batch" then
      before_key = ('POST %s HTTP/1.1\r\nHost: %s\r\nIdempotency-Key: "%s-%d-'):format(
         load == "batch" and "/check/batch" or "/check", wrk.headers.Host, os.getenv("BENCH_RUN"), number)
   end
   for i = 1, identifiers do
      if load == "log" then
         plain[i] = post("/log", ENTRY:format(i, details))
      elseif load == "check" then
         plain[i] = post("/check", ADMITTED:format("user", i, window_ms))
      elseif load == "keyed" then
         plain[i] = after_key(ADMITTED:format("user", i, window_ms))
      elseif i % checks == 0 then
         local items = {}
         for j = 1, checks do
            items[j] = ADMITTED:format("user", i - checks + j, window_ms)
         end
         plain[#plain + 1] = after_key('{"checks":[' .. table.concat(items, ",") .. "]}")
      end
   end
   wrong, example = 0, ""
   if verify then
      response = verify_response
   end
end

local sent = 0

function request()
   sent = sent + 1
   local i = math.random(#plain)
   return before_key and before_key .. sent .. plain[i] or plain[i]
end

-- Counts a response that is wrong for this workload, and keeps it as an example.
function verify_response(status, headers, body)
   local is_expected
   if load == "log" then
      is_expected = status == 200 and body:find('"success":true', 1, true)
   else
      local _, admitted = body:gsub('"allowed":true', "")
      is_expected = status == 200 and admitted == checks and not headers["idempotency-replayed"]
   end
   if not is_expected then
      wrong = wrong + 1
      example = status .. " " .. body:gsub("[%c\"\\]", " "):sub(1, 200)
   end
end

function done(summary, latency)
   local wrong, example = 0, ""
   for _, thread in ipairs(threads) do
      wrong = wrong + thread:get("wrong")
      if thread:get("example") ~= "" then
         example = thread:get("example")
      end
   end
   local errors = summary.errors
   io.write(string.format(
      '\n{"requests":%d,"seconds":%.6f,"p50_ms":%.3f,"p99_ms":%.3f,'
         .. '"broken":%d,"refused":%d,"wrong":%d,"example":"%s"}\n',
      summary.requests * checks, summary.duration / 1e6,
      latency:percentile(50) / 1e3, latency:percentile(99) / 1e3,
      errors.connect + errors.read + errors.write + errors.timeout, errors.status, wrong, example))
end
