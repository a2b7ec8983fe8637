-- One group's sync. After clock.lua and epoch.lua.
-- ARGV: seen clock, channel, grace, seen epoch,
--   number of offers, then for each: name, epoch, revision, body;
--   number of subjects (backends and services), then for each: name, seen epoch, seen revision.
-- Offers are records that the replica or its agents know and the store may lack.
-- Returns now, epoch and for each subject: name, epoch, revision (0 0: none),
-- body (false if as seen, or none), and 1 if the seen one is wanted as an offer.
local at = 5
local function take() at = at + 1; return ARGV[at - 1] end

for _ = 1, tonumber(take()) do
  local name = take()
  local known = { epoch = tonumber(take()), revision = tonumber(take()) }
  local body = take()
  local current = read(name)
  if lost(current, known) then
    start_epoch(known.epoch + 1, true)
    current = read(name)
  end
  if known.epoch < epoch and adoptable(current, known) then
    local revision = math.max(known.revision, current and current.revision + 1 or 1)
    local version = { epoch = epoch, revision = revision }
    redis.call('HSET', records, 'v:' .. name, header(version, known, '-'), 'b:' .. name, body)
    redis.call('PUBLISH', channel, 'b' .. name)
  end
end

local subjects = {}
for _ = 1, tonumber(take()) do
  subjects[#subjects + 1] = { name = take(), seen = { epoch = tonumber(take()), revision = tonumber(take()) } }
end

-- Losses first: a new epoch changes every version that is about to be told.
for _, subject in ipairs(subjects) do
  local current = read(subject.name)
  if lost(current, subject.seen) then start_epoch(subject.seen.epoch + 1, true) end
end

local reply = {}
for i, subject in ipairs(subjects) do
  local current = read(subject.name)
  local wanted = subject.seen.epoch < epoch and adoptable(current, subject.seen)
  local version = current or { epoch = 0, revision = 0 }
  local same = version.epoch == subject.seen.epoch and version.revision == subject.seen.revision
  local body = not same and redis.call('HGET', records, 'b:' .. subject.name)
  reply[i] = { subject.name, version.epoch, version.revision, body, wanted and 1 or 0 }
end
return { now, epoch, reply }
