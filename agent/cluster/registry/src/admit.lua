-- Decides atomically whether a node may start a drain without taking its role below the minimum.
--
-- KEYS  1 drains-under-way  2 term of this role (hash: epoch, run)  3 nodes
-- ARGV  node, drain, role, minimum, deadline (ms on the Redis clock), slot lifetime (ms),
--       epoch and run of the requesting plan (both empty for an operator's request),
--       '1' if this node has written its record before,
--       then the serving nodes of this role, as known to the caller
-- Returns one of:
--   {'admitted'}
--   {'below', number of nodes that would remain}
--   {'superseded', latest epoch}  the plan is not from the latest term
--   {'emptied'}                   the node's record is gone, so the drain slots may be lost too
--   {'late'}                      the caller has already timed out (Redis was paused), so nothing was recorded
--
-- A slot counts only while its node is in the caller's list, so a node that crashed or is known to be draining blocks
-- nothing. The slot is still kept, because another caller may not know that yet and would count the node as serving.
-- It is removed after the slot lifetime, when every agent must know. That also cleans up slots that were never released.

local now = redis.call('TIME')
now = tonumber(now[1]) * 1000 + math.floor(tonumber(now[2]) / 1000)
local node, drain, role = ARGV[1], ARGV[2], ARGV[3]
local minimum, not_after, forget_after = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
if now > not_after then return { 'late' } end
local epoch, run = ARGV[7], ARGV[8]
if epoch ~= '' then
    local term = redis.call('HMGET', KEYS[2], 'epoch', 'run')
    if term[1] ~= epoch or term[2] ~= run then return { 'superseded', term[1] or '0' } end
end
if ARGV[9] == '1' and redis.call('HEXISTS', KEYS[3], node) == 0 then return { 'emptied' } end

local serving = {}
for i = 10, #ARGV do serving[ARGV[i]] = true end

local own = nil
local entries = redis.call('HGETALL', KEYS[1])
for i = 1, #entries, 2 do
    local holder = entries[i]
    local ok, slot = pcall(cjson.decode, entries[i + 1])
    if not ok or type(slot) ~= 'table' then
        redis.call('HDEL', KEYS[1], holder)
    elseif holder == node then
        own = slot.drain
    elseif slot.role == role then
        if now - (tonumber(slot.at) or 0) > forget_after then
            redis.call('HDEL', KEYS[1], holder)
        else
            serving[holder] = nil
        end
    end
end

-- The same drain is requesting admission again after its agent restarted.
if own == drain then return { 'admitted' } end

serving[node] = nil
local left = 0
for _ in pairs(serving) do left = left + 1 end
if left < minimum then
    -- A slot with a different drain ID belongs to a drain that this node is no longer running.
    if own then redis.call('HDEL', KEYS[1], node) end
    return { 'below', left }
end
redis.call('HSET', KEYS[1], node, cjson.encode({ drain = drain, role = role, at = now }))
return { 'admitted' }
