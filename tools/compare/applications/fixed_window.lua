-- A fixed-window limiter for Redis. A window starts at its first allowed request, and the key
-- expires with the window. A denied request writes nothing.
--
-- KEYS[1]: the limiter. ARGV: requests, the window in ms.
-- Returns whether the request is allowed (1 or 0), the remaining requests, and the time until the
-- window ends in ms.
local limit = tonumber(ARGV[1])
local count = tonumber(redis.call('GET', KEYS[1]) or '0')
if count >= limit then
  return { 0, 0, redis.call('PTTL', KEYS[1]) }
end
count = redis.call('INCR', KEYS[1])
if count == 1 then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return { 1, limit - count, redis.call('PTTL', KEYS[1]) }
