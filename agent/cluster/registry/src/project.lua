-- Writes one node's projection: its own record, its streams and legs, and the peers that it has declared dead.
--
-- KEYS  1 schema  2 nodes  3 streams  4 legs  5 drains-under-way  6 workers  7 emptied
-- ARGV  schema, maximum age of an unrefreshed record (ms), node, the node record as last written (or ''),
--       full ('1': remove this node's entries that are not listed),
--       release ('1': release this node's drain slot),
--       recorded ('1': this node's record is expected to exist),
--       TTL of the marker that tells workers that Redis lost its data (ms), the new node record,
--       then five lists, each preceded by its length:
--         streams to set (name, record), streams to remove (name),
--         legs to set (leg, record), legs to remove (leg), dead peers (node, record)
-- Returns {'resync'} if the stored node record is not the one last written, because Redis lost it or another node
--       declared this node dead. Nothing is written, and the caller must send everything again.
--       Otherwise returns {'ok', highest schema seen, number of unreadable entries, '1' if Redis had lost its data,
--       names of the streams for which another node has a better claim}.

local next_arg = 0
local function take()
    next_arg = next_arg + 1
    return ARGV[next_arg]
end
local function times() return tonumber(take()) end

local unreadable = 0
local function decode(text)
    if not text then return nil end
    local ok, value = pcall(cjson.decode, text)
    if ok and type(value) == 'table' then return value end
    unreadable = unreadable + 1
    return nil
end

local schema, forget_after, node, expected = take(), tonumber(take()), take(), take()
local full, release, recorded = take() == '1', take() == '1', take() == '1'
local marker_ttl, record = take(), take()

if not full and (redis.call('HGET', KEYS[2], node) or '') ~= expected then
    return { 'resync' }
end

local highest = tonumber(redis.call('GET', KEYS[1]) or '0') or 0
if highest < tonumber(schema) then
    redis.call('SET', KEYS[1], schema)
    highest = tonumber(schema)
end

-- Measure ages against the earlier of the two clocks, so that one wrong clock cannot make all other records look old.
local now = redis.call('TIME')
local updated = tonumber((decode(record) or {}).updated) or 0
-- If the node's clock is far behind, its record may have expired by age, which is no evidence of data loss.
local clocks_agree = math.abs(tonumber(now[1]) * 1000 - updated) < forget_after
local emptied = recorded and clocks_agree and redis.call('HEXISTS', KEYS[2], node) == 0
if emptied then redis.call('SET', KEYS[7], now[1] .. '000', 'PX', marker_ttl) end
now = math.min(tonumber(now[1]) * 1000, updated)
local function age(old) return now - (tonumber(old.updated) or now) end

redis.call('HSET', KEYS[2], node, record)
if release then redis.call('HDEL', KEYS[5], node) end

local result = { 'ok', highest, 0, emptied and '1' or '' }

-- Agents refresh their records every second. An owner that has not done so for a minute may have died while Redis was
-- unreachable, in which case no other node may ever report it.
local refreshed = {}
local function is_refreshed(owner)
    if refreshed[owner] == nil then
        local old = decode(redis.call('HGET', KEYS[2], owner))
        refreshed[owner] = old ~= nil and age(old) < 60000
    end
    return refreshed[owner]
end

-- A claim whose stream is flowing wins, and then the higher generation. Clocks are never compared.
local function is_better(old, new)
    if not is_refreshed(old.owner or '') then return false end
    local old_flows, new_flows = old.flowing == true, new.flowing == true
    if old_flows ~= new_flows then return old_flows end
    return (tonumber(old.claim) or 0) > (tonumber(new.claim) or 0)
end

local kept_streams = {}
for _ = 1, times() do
    local name, stream = take(), take()
    local old = decode(redis.call('HGET', KEYS[3], name))
    if old and old.owner ~= node and is_better(old, decode(stream) or {}) then
        result[#result + 1] = name
    else
        redis.call('HSET', KEYS[3], name, stream)
    end
    kept_streams[name] = true
end
for _ = 1, times() do
    local name = take()
    local old = decode(redis.call('HGET', KEYS[3], name))
    if old and old.owner == node then redis.call('HDEL', KEYS[3], name) end
end

local kept_legs = {}
for _ = 1, times() do
    local leg, text = take(), take()
    redis.call('HSET', KEYS[4], leg, text)
    kept_legs[leg] = true
end
for _ = 1, times() do
    local leg = take()
    local old = decode(redis.call('HGET', KEYS[4], leg))
    if old and old.node == node then redis.call('HDEL', KEYS[4], leg) end
end

local dead, any_dead = {}, false
for _ = 1, times() do
    local peer, text = take(), take()
    redis.call('HSET', KEYS[2], peer, text)
    dead[peer] = true
    any_dead = true
end

-- Whole tables are scanned only on a full write and when a peer has died.
local function sweep(key, holder, kept)
    local entries = redis.call('HGETALL', key)
    for i = 1, #entries, 2 do
        local name, old = entries[i], decode(entries[i + 1])
        local is_orphan = old and redis.call('HEXISTS', KEYS[2], old[holder] or '') == 0
        if old and (is_orphan or dead[old[holder]] or (full and old[holder] == node and not kept[name])) then
            redis.call('HDEL', key, name)
        end
    end
end
local function forget(key)
    local entries = redis.call('HGETALL', key)
    for i = 1, #entries, 2 do
        local old = decode(entries[i + 1])
        if old and not dead[entries[i]] and age(old) > forget_after then
            redis.call('HDEL', key, entries[i])
        end
    end
end
if full or any_dead then
    forget(KEYS[2])
    sweep(KEYS[3], 'owner', kept_streams)
    sweep(KEYS[4], 'node', kept_legs)
    forget(KEYS[6])
end

result[3] = unreadable
return result
