-- Appends an orchestrator's decision to the log, but only if its term is the latest.
--
-- KEYS  1 term (hash: epoch, run)  2 decisions (stream)
-- ARGV  epoch, run, approximate number of decisions to keep, the decision ('' only checks the term)
-- Returns {'written'}, or {'superseded', latest epoch}. The epoch is '0' if Redis has no term.

local term = redis.call('HMGET', KEYS[1], 'epoch', 'run')
if term[1] ~= ARGV[1] or term[2] ~= ARGV[2] then return { 'superseded', term[1] or '0' } end

if ARGV[4] ~= '' then redis.call('XADD', KEYS[2], 'MAXLEN', '~', ARGV[3], '*', 'decision', ARGV[4]) end
return { 'written' }
