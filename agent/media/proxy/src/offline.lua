-- Sets txn.offline if the RTSP proxy knows that no node has txn.stream. Without an answer, the request continues.
local address = "unix@" .. debug.getinfo(1, "S").source:match("^@(.*)lua$") .. "sock"

core.register_action("check_offline", { "http-req" }, function(txn)
    local socket = core.tcp()
    socket:settimeout(5)
    local question = (txn:get_var("txn.stream") or "") .. "\n"
    if socket:connect(address) and socket:send(question) and socket:receive("*l") == "true" then
        txn:set_var("txn.offline", true)
    end
    socket:close()
end)
