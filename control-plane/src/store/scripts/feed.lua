-- Appends to a feed and reads on. After clock.lua; KEYS[2] is the feed, a stream.
-- ARGV: seen clock, replica, how long entries are kept, the last id read, a page's entries, its bytes, new entries...
-- Returns now, the last id read, 1 if the page is full, and the other replicas' entries, each as id, replica, bytes.
--
-- Ids follow the store's clock, because a reader would miss the entries of a promoted server whose time is behind.
local feed, me, kept_for = KEYS[2], ARGV[2], tonumber(ARGV[3])
for i = 7, #ARGV do
  redis.call('XADD', feed, int(now) .. '-' .. int(redis.call('HINCRBY', meta, 'fed', 1)), me, ARGV[i])
end
redis.call('XTRIM', feed, 'MINID', int(now - kept_for))
redis.call('PEXPIRE', feed, kept_for)

local last, entries, bytes = ARGV[4], {}, 0
local page = redis.call('XRANGE', feed, '(' .. last, '+', 'COUNT', ARGV[5])
for _, entry in ipairs(page) do
  last = entry[1]
  if entry[2][1] ~= me then
    table.insert(entries, { last, entry[2][1], entry[2][2] })
    bytes = bytes + #entry[2][2]
    if bytes >= tonumber(ARGV[6]) then return { now, last, 1, entries } end
  end
end
return { now, last, #page >= tonumber(ARGV[5]) and 1 or 0, entries }
