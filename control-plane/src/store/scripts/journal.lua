-- Changes the journal and reads on. KEYS: the fleet's meta, the journal.
-- ARGV: the journal's name as the replica knows it, a name for a new one, the last id read, page size,
--   most entries, how many ids to remove, those ids, then kind, body, kind, body...
-- Returns the journal's name and the next entries, each as id, kind, body.
local journal = KEYS[2]
local name = redis.call('HGET', KEYS[1], 'journal')
if not name then
  name = ARGV[2]
  redis.call('HSET', KEYS[1], 'journal', name)
end
local from = '-'
if name == ARGV[1] then
  from = '(' .. ARGV[3]
  local first_added = 7 + tonumber(ARGV[6])
  for i = 7, first_added - 1 do redis.call('XDEL', journal, ARGV[i]) end
  for i = first_added, #ARGV, 2 do
    redis.call('XADD', journal, 'MAXLEN', '~', ARGV[5], '*', ARGV[i], ARGV[i + 1])
  end
end
local entries = {}
for _, entry in ipairs(redis.call('XRANGE', journal, from, '+', 'COUNT', ARGV[4])) do
  table.insert(entries, { entry[1], entry[2][1], entry[2][2] })
end
return { name, entries }
