-- Changes the journal and reads on. KEYS: the fleet's meta, the journal, the count of the replica's exchanges.
-- ARGV: the journal's name as the replica knows it, a name for a new one, the last id read, page size,
--   most entries, the count as the replica knows it, its TTL, how many ids to remove, those ids,
--   then kind, body, kind, body...
-- Returns the journal's name, the count, and the next entries, each as id, kind, body.
--
-- A store that has fewer exchanges than it has confirmed has lost writes, in whatever way. The journal
-- then gets a new name, so that replicas of every version write all their records again.
local journal = KEYS[2]
local name = redis.call('HGET', KEYS[1], 'journal')
local count = tonumber(redis.call('GET', KEYS[3])) or 0
local is_evicted = ARGV[3] ~= '0-0' and redis.call('EXISTS', journal) == 0
if not name or (name == ARGV[1] and (count < tonumber(ARGV[6]) or is_evicted)) then
  name = ARGV[2]
  redis.call('HSET', KEYS[1], 'journal', name)
end
count = math.max(count, tonumber(ARGV[6])) + 1
redis.call('SET', KEYS[3], count, 'EX', ARGV[7])
local from = '-'
if name == ARGV[1] then
  from = '(' .. ARGV[3]
  local first_added = 9 + tonumber(ARGV[8])
  for i = 9, first_added - 1 do redis.call('XDEL', journal, ARGV[i]) end
  for i = first_added, #ARGV, 2 do
    redis.call('XADD', journal, 'MAXLEN', '~', ARGV[5], '*', ARGV[i], ARGV[i + 1])
  end
end
local entries = {}
for _, entry in ipairs(redis.call('XRANGE', journal, from, '+', 'COUNT', ARGV[4])) do
  table.insert(entries, { entry[1], entry[2][1], entry[2][2] })
end
return { name, count, entries }
