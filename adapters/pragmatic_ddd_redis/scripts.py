"""Lua scripts for the operations that must be atomic.

Scripts that need a stream's lease first compare its key with the caller's token. This fences a
process that resumes after its lease has expired.
"""

from typing import Final

ADD_RUN: Final = """
-- KEYS: each entry's stream. ARGV: for each entry, a count and that many arguments of XADD.
-- Returns the ids of the entries that were added before the first failure.
local ids, at = {}, 1
for index, stream in ipairs(KEYS) do
  local last = at + ARGV[at]
  local id = redis.pcall('XADD', stream, unpack(ARGV, at + 1, last))
  if type(id) ~= 'string' then break end
  ids[index], at = id, last + 1
end
return ids
"""

RENEW: Final = """
-- KEYS: lease. ARGV: token, milliseconds. Returns whether it is still held.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call('PEXPIRE', KEYS[1], ARGV[2])
"""

RELEASE: Final = """
-- KEYS: lease. ARGV: token. Returns whether it was held.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call('DEL', KEYS[1])
"""

TAKE_OVER: Final = """
-- KEYS: lease, stream. ARGV: token, group, consumer.
-- Returns the group's last delivered id, the number of pending entries that were deleted, and the
-- id and delivery count (including this one) of the oldest pending entry. Nil without the lease.
local lease, stream = KEYS[1], KEYS[2]
local token, group, consumer = ARGV[1], ARGV[2], ARGV[3]
if redis.call('GET', lease) ~= token then return false end
local from, deleted = '0-0', 0
repeat
  local found =
    redis.call('XAUTOCLAIM', stream, group, consumer, 0, from, 'COUNT', 100, 'JUSTID')
  from, deleted = found[1], deleted + #(found[3] or {})
until from == '0-0'
local last = '0-0'
for _, found in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
  local named = {}
  for place = 1, #found, 2 do named[found[place]] = found[place + 1] end
  if named['name'] == group then last = named['last-delivered-id'] end
end
local oldest = redis.call('XPENDING', stream, group, '-', '+', 1)[1]
if not oldest then return {last, deleted} end
redis.call('XCLAIM', stream, group, consumer, 0, oldest[1])
return {last, deleted, oldest[1], oldest[4] + 1}
"""

HAND_OVER: Final = """
-- KEYS: lease, stream. ARGV: token, group, consumer.
-- Lowers the oldest pending entry's delivery count, so that the next takeover is not taken for a
-- crash. XCLAIM would silently drop a deleted entry. Nil without the lease.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local oldest = redis.call('XPENDING', KEYS[2], ARGV[2], '-', '+', 1)[1]
if oldest and oldest[4] > 0 and redis.call('XRANGE', KEYS[2], oldest[1], oldest[1])[1] then
  redis.call(
    'XCLAIM', KEYS[2], ARGV[2], ARGV[3], 0, oldest[1], 'RETRYCOUNT', oldest[4] - 1, 'JUSTID')
end
return 1
"""

READ_NEW: Final = """
-- KEYS: lease, stream. ARGV: token, group, consumer, count.
-- Returns entries that were never delivered. Nil without the lease.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local found = redis.call(
  'XREADGROUP', 'GROUP', ARGV[2], ARGV[3], 'COUNT', ARGV[4], 'STREAMS', KEYS[2], '>')
if not found then return {} end
return found[1][2]
"""

READ_AGAIN: Final = """
-- KEYS: lease, stream. ARGV: token, group, consumer, count.
-- Returns pending entries (only the id of a deleted one), or nil without the lease. XREADGROUP
-- would increase their delivery counts, which must count takeovers and not re-reads.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local entries = {}
for _, given in ipairs(redis.call('XPENDING', KEYS[2], ARGV[2], '-', '+', ARGV[4], ARGV[3])) do
  entries[#entries + 1] = redis.call('XRANGE', KEYS[2], given[1], given[1])[1] or {given[1], false}
end
return entries
"""

_DESCRIBE: Final = """
-- Describes a stream in relation to an id; see StreamState.
local function describe(stream, id)
  local info = redis.pcall('XINFO', 'STREAM', stream)
  if info.err and not string.find(info.err, 'no such key') then error(info) end
  local named = {}
  for place = 1, #info, 2 do named[info[place]] = info[place + 1] end
  return {
    named['first-entry'] and named['first-entry'][1] or false,
    named['last-generated-id'] or '0-0',
    named['max-deleted-entry-id'] or '0-0',
    named['length'] or 0,
    named['entries-added'] or (info.err and 0 or false),
    #redis.call('XRANGE', stream, id, id)}
end
"""

DESCRIBE: Final = (
    _DESCRIBE
    + """
-- KEYS: stream. ARGV: id.
return describe(KEYS[1], ARGV[1])
"""
)

COUNT_AFTER: Final = """
-- KEYS: stream. ARGV: id, last id, count. Returns the number of entries after the first id, up to
-- that count, and the id of the last of them.
local entries = redis.call('XRANGE', KEYS[1], '(' .. ARGV[1], ARGV[2], 'COUNT', ARGV[3])
return {#entries, #entries > 0 and entries[#entries][1] or ARGV[2]}
"""

READ_AFTER: Final = (
    _DESCRIBE
    + """
-- KEYS: lease, stream. ARGV: token, group, consumer, count, id, the number of entries up to it.
-- Moves the group to that id unless it is there, and returns the entries after it, with the
-- stream's description unless nothing has changed. Nil without the lease.
local stream, group, consumer, id = KEYS[2], ARGV[2], ARGV[3], ARGV[5]
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local groups = redis.pcall('XINFO', 'GROUPS', stream)
if groups.err and not string.find(groups.err, 'no such key') then return groups end
local state
for _, found in ipairs(groups) do
  local named = {}
  for place = 1, #found, 2 do named[found[place]] = found[place + 1] end
  if named['name'] == group then state = named end
end
local is_moved = not state or state['last-delivered-id'] ~= id or state['pending'] > 0
local oldest
if is_moved then
  if not state then redis.call('XGROUP', 'CREATE', stream, group, id, 'MKSTREAM') end
  oldest = redis.call('XPENDING', stream, group, '(' .. id, '+', 1)[1]
  redis.call('XGROUP', 'DELCONSUMER', stream, group, consumer)
  -- The number keeps the group's lag known. Redis 6 has none.
  if redis.pcall('XGROUP', 'SETID', stream, group, id, 'ENTRIESREAD', ARGV[6]).err then
    redis.call('XGROUP', 'SETID', stream, group, id)
  end
end
local found = redis.call(
  'XREADGROUP', 'GROUP', group, consumer, 'COUNT', ARGV[4], 'STREAMS', stream, '>')
local entries = found and found[1][2] or {}
if oldest and entries[1] and entries[1][1] == oldest[1] then  -- its count must count takeovers
  redis.call('XCLAIM', stream, group, consumer, 0, oldest[1], 'RETRYCOUNT', oldest[4], 'JUSTID')
end
return {entries, (is_moved or #entries > 0) and describe(stream, id)}
"""
)

DEAD_LETTER: Final = """
-- KEYS: lease, stream, dead letters. ARGV: token, group, id, the name of a field to copy from the
-- entry or '', then names and values.
-- Adds a dead letter and acknowledges the entry. Returns the dead letter's id, '' if this was
-- already done, 0 if the field cannot be copied, or nil without the lease. XADD comes first, so a
-- failure leaves the entry pending. It is written even if the stream or the group was deleted.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return false end
local pending = redis.pcall('XPENDING', KEYS[2], ARGV[2], ARGV[3], ARGV[3], 1)
if pending.err and not string.find(pending.err, 'NOGROUP') then return pending end
if not pending.err and #pending == 0 then return '' end
local fields = {}
for place = 5, #ARGV do fields[place - 4] = ARGV[place] end
if ARGV[4] ~= '' then
  local entry = not pending.err and redis.call('XRANGE', KEYS[2], ARGV[3], ARGV[3])[1]
  local value
  for place = 1, entry and #entry[2] or 0, 2 do
    if entry[2][place] == ARGV[4] then value = entry[2][place + 1] end
  end
  if not value then return 0 end
  table.insert(fields, ARGV[4])
  table.insert(fields, value)
end
local letter = redis.call('XADD', KEYS[3], '*', unpack(fields))
redis.call('XACK', KEYS[2], ARGV[2], ARGV[3])
return letter
"""

MOVE_DUE: Final = """
-- KEYS: delayed copies, stream. ARGV: delay in milliseconds, count, then MAXLEN, ~, number or none.
-- Moves due copies to the stream. Returns the milliseconds until the next is due, or -1 if none.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local delay = tonumber(ARGV[1])
local bounds = {}
for place = 3, #ARGV do bounds[place - 2] = ARGV[place] end
for _, copy in ipairs(redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', ARGV[2])) do
  local due = tonumber(string.match(copy[1], '^%d+')) + delay
  if due > now then return due - now end
  local command = {'XADD', KEYS[2]}
  for _, bound in ipairs(bounds) do command[#command + 1] = bound end
  command[#command + 1] = '*'
  for _, part in ipairs(copy[2]) do command[#command + 1] = part end
  redis.call(unpack(command))
  redis.call('XDEL', KEYS[1], copy[1])
end
if redis.call('XLEN', KEYS[1]) == 0 then return -1 end
return 0
"""

TRIM: Final = """
-- KEYS: stream. ARGV: age in milliseconds, count. Returns whether more may be left to delete.
-- Deletes up to about that many old entries that every group has acknowledged. In one script, no
-- group can be created or rewound between the check and the deletion. Each group's last delivered
-- entry stays, which shows that nothing after it was deleted.
local stream = KEYS[1]
if redis.call('XLEN', stream) == 0 then return 0 end
local groups = redis.call('XINFO', 'GROUPS', stream)
if #groups == 0 then return 0 end
local time = redis.call('TIME')
local before = time[1] * 1000 + math.floor(time[2] / 1000) - ARGV[1]
local function keep(id) before = math.min(before, tonumber(string.match(id, '^%d+'))) end
for _, found in ipairs(groups) do
  local named = {}
  for place = 1, #found, 2 do named[found[place]] = found[place + 1] end
  keep(named['last-delivered-id'])
  local pending = redis.call('XPENDING', stream, named['name'], '-', '+', 1)[1]
  if pending then keep(pending[1]) end
end
local first_kept = string.format('%.0f-0', before)
-- Only approximate trimming has a limit. It deletes whole nodes, so less than one is left after it.
if redis.call('XTRIM', stream, 'MINID', '~', first_kept, 'LIMIT', ARGV[2]) > 0 then return 1 end
redis.call('XTRIM', stream, 'MINID', first_kept)
return 0
"""

JOIN: Final = """
-- KEYS: members. ARGV: consumer name, milliseconds. Returns the names of all live consumers.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
redis.call('PEXPIRE', KEYS[1], ARGV[2])
return redis.call('ZRANGE', KEYS[1], 0, -1)
"""
