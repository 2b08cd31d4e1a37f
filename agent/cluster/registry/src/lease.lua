-- Acquires, renews or releases the lease of one role's orchestrator, and assigns term epochs.
--
-- KEYS  1 lease (expiring hash: node, run, epoch)  2 term (persistent hash: epoch, run, node, history, quiet)
-- ARGV  operation, node, run, number, TTL in ms
--         take     number is the highest epoch that the caller knows
--         renew    number is the epoch that the caller holds
--         release  number is the epoch to release
-- Returns {'granted', epoch, ms to wait before acting, 'blind' for a new term if the replication ID is unavailable},
--       {'held', node, run, epoch, ms left}, {'lost'} or {'released'}.
-- Epochs are returned as text, because Lua numbers are doubles and large ones print in exponent notation.
--
-- After a failover or restart, Redis may have lost its last writes, including a term. The script detects this from a
-- changed replication ID, or from a caller that knows a later term (granted by another server during a split brain).
-- Earlier leases are then invalid. The epoch jumps ahead by an amount derived from the new ID and the caller's run, so
-- that no epoch is issued twice. Attaching a server's first replica also changes the ID, which harmlessly starts a new term.

local operation, node, run, number, ttl = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])

local function text(epoch) return string.format('%.0f', epoch) end

local lease = redis.call('HMGET', KEYS[1], 'node', 'run', 'epoch')
local holds = lease[2] == run
local held = tonumber(lease[3] or '0') or 0

if operation == 'release' then
    if holds and held == number then redis.call('DEL', KEYS[1]) end
    return { 'released' }
end

-- If INFO is forbidden or lacks the replication ID, data loss cannot be detected this way. Two holders of the same epoch
-- are then distinguished only by their run IDs.
local history = ''
local ok, info = pcall(redis.call, 'INFO', 'replication')
if ok and type(info) == 'string' then history = string.match(info, 'master_replid:(%x+)') or '' end
local term = redis.call('HMGET', KEYS[2], 'epoch', 'history', 'quiet')
local latest = tonumber(term[1] or '0') or 0
local data_lost = latest == 0 or (history ~= '' and term[2] ~= history) or (operation == 'take' and number > latest)

-- After data loss, no holder may act for one TTL, because an earlier holder may still be acting.
local now = redis.call('TIME')
now = tonumber(now[1]) * 1000 + math.floor(tonumber(now[2]) / 1000)
local wait = ttl
if not data_lost then wait = math.max(0, math.min(ttl, (tonumber(term[3] or '0') or 0) - now)) end

if operation == 'renew' then
    if data_lost or not holds or held ~= number then return { 'lost' } end
    redis.call('PEXPIRE', KEYS[1], ttl)
    return { 'granted', text(held), '0' }
end

if lease[1] and not holds and not data_lost then
    return { 'held', lease[1], lease[2], lease[3], tostring(redis.call('PTTL', KEYS[1])) }
end
if holds and held > number and not data_lost then
    redis.call('PEXPIRE', KEYS[1], ttl)
    return { 'granted', text(held), text(wait) }
end

local epoch = math.max(latest, number) + 1
if data_lost then epoch = epoch + tonumber(string.sub(redis.sha1hex(history .. run), 1, 6), 16) end
redis.call('HSET', KEYS[2], 'epoch', text(epoch), 'run', run, 'node', node, 'history', history, 'quiet', text(now + wait))
redis.call('HSET', KEYS[1], 'epoch', text(epoch), 'run', run, 'node', node)
redis.call('PEXPIRE', KEYS[1], ttl)
return { 'granted', text(epoch), text(wait), history == '' and 'blind' or nil }
