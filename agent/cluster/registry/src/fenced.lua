-- What an orchestrator decided, for the log: written while its term is the latest, and not after.
--
-- KEYS  1 term (hash: epoch, run)  2 decisions (stream)
-- ARGV  epoch, run, about how many decisions are kept, this one ('': it is only asked whether the term is the latest)
-- Returns {'written'} or {'superseded', epoch of the latest term, or '0' where Redis knows of none}.

local term = redis.call('HMGET', KEYS[1], 'epoch', 'run')
if term[1] ~= ARGV[1] or term[2] ~= ARGV[2] then return { 'superseded', term[1] or '0' } end

if ARGV[4] ~= '' then redis.call('XADD', KEYS[2], 'MAXLEN', '~', ARGV[3], '*', 'decision', ARGV[4]) end
return { 'written' }
