-- Writes a checkpoint, unless another instance of the worker has taken over.
--
-- KEYS  1 the checkpoint of this worker and stream (see claim.lua)
-- ARGV  holder, epoch, record, time to live (ms), age of this instance (ms)
-- Returns {'written'} or {'superseded', epoch, holder}
--
-- If Redis has lost the claim or has an older one, this instance's claim is restored. Epochs restart when Redis loses
-- its data, so an instance that started later may have a lower epoch. That instance keeps its claim.

local held = redis.call('HMGET', KEYS[1], 'epoch', 'holder', 'began')
local epoch, own = tonumber(held[1] or '0') or 0, tonumber(ARGV[2])
local now = redis.call('TIME')
local began = tonumber(now[1]) * 1000 + math.floor(tonumber(now[2]) / 1000) - tonumber(ARGV[5])
local superseded = epoch > own
if held[2] and held[2] ~= ARGV[1] then
    -- Older releases do not write the start time.
    local other = tonumber(held[3] or '')
    superseded = superseded or (other and other >= began) or (not other and epoch == own)
end
if superseded then return { 'superseded', string.format('%.0f', epoch), held[2] or '' } end
redis.call('HSET', KEYS[1], 'epoch', ARGV[2], 'holder', ARGV[1], 'record', ARGV[3], 'written', ARGV[2],
    'began', string.format('%.0f', began))
redis.call('PEXPIRE', KEYS[1], ARGV[4])
return { 'written' }
