-- All keys of the first databases, with what they hold and about when they end, in one order.
local call, read = redis.call, {}

local function sorted(items)
    table.sort(items)
    return items
end

function read.string(key)
    local text = call("GET", key)
    return text:sub(1, 4) == "HYLL" and call("PFCOUNT", key, key) or #text > 100 and redis.sha1hex(text) or text
end
function read.list(key) return table.concat(call("LRANGE", key, 0, -1), " ") end
function read.set(key) return sorted(call("SMEMBERS", key)) end
function read.zset(key)
    local all = call("ZRANGE", key, 0, -1, "WITHSCORES")
    for at = 2, #all, 2 do all[at] = string.format("%.17g", tonumber(all[at]) + 0) end
    return all
end
function read.hash(key)
    local fields = sorted(call("HKEYS", key))
    return { fields, call("HMGET", key, unpack(fields)) }
end
function read.stream(key)
    local groups = call("XINFO", "GROUPS", key)
    for _, group in ipairs(groups) do
        for _, pending in ipairs(call("XPENDING", key, group[2], "-", "+", 100)) do
            table.insert(group, { pending[1], pending[2], pending[4] })
        end
    end
    return { call("XRANGE", key, "-", "+"), groups }
end

local rows = {}
for database = 0, 3 do
    call("SELECT", database)
    for _, key in ipairs(sorted(call("KEYS", "*"))) do
        local kind, left = call("TYPE", key).ok, call("TTL", key)
        local ends = left > 1e6 and call("EXPIRETIME", key) or math.ceil(left / 1000)
        table.insert(rows, { database, key, kind, ends, read[kind](key) })
    end
end
return rows
