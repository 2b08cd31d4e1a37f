-- Claims a stream's checkpoint for a worker. If several instances of the worker run, the one that started last may write.
--
-- KEYS  1 the checkpoint of this worker and stream, a hash with the fields epoch, holder, record, written (the epoch
--         under which the record was written) and began (the holder's start time in ms, by Redis's clock)
-- ARGV  1 holder: a random name for this run
--       2 the highest epoch that this run knows of, or 0
--       3 the age of this run (ms)
--       4 'late' to claim, or 'look' to read only
--       5 the key's time to live (ms)
--       6 the holder that this run found at startup, or ''. That holder counts as older even if Redis's clock went back.
-- Returns {'claimed', epoch, record or '', written}, {'found', record or '', written, holder or ''} for 'look',
--       {'later', epoch} if another instance started after this one, or {'damaged', reason}
--
-- The script is idempotent, so the holder can retry after a lost reply or connection.

local kind = redis.call('TYPE', KEYS[1]).ok
if kind ~= 'none' and kind ~= 'hash' then return { 'damaged', 'expected a hash, found a ' .. kind } end
local held = redis.call('HMGET', KEYS[1], 'epoch', 'holder', 'record', 'written')
local epoch = tonumber(held[1] or '0')
if not epoch then return { 'damaged', 'its epoch is not a number' } end
if kind == 'hash' and not held[1] then return { 'damaged', 'it has no epoch' } end
local written = held[4] or held[3] and held[1] or '0'
if ARGV[4] == 'look' then return { 'found', held[3] or '', written, held[2] or '' } end
local now = redis.call('TIME')
local began = tonumber(now[1]) * 1000 + math.floor(tonumber(now[2]) / 1000) - (tonumber(ARGV[3]) or 0)
local other = tonumber(redis.call('HGET', KEYS[1], 'began') or '')
if held[2] ~= ARGV[1] and held[2] ~= ARGV[6] and other and other > began then
    return { 'later', string.format('%.0f', epoch) }
end
if held[2] ~= ARGV[1] then
    -- Redis may have lost recent writes, so never reuse an epoch that the worker knows was used.
    epoch = math.max(epoch, tonumber(ARGV[2])) + 1
    redis.call('HSET', KEYS[1], 'epoch', string.format('%.0f', epoch), 'holder', ARGV[1],
        'began', string.format('%.0f', began))
    redis.call('PEXPIRE', KEYS[1], ARGV[5])
end
return { 'claimed', string.format('%.0f', epoch), held[3] or '', written }
