-- The sandbox's globals. Built once per VM and read-only, so no run leaves state for the next.
local native = ...
local pcall, xpcall = native.protected, native.handled
local error, select, type, tostring, tonumber = error, select, type, tostring, tonumber
local rawget, rawset, setmetatable, getmetatable = rawget, rawset, setmetatable, getmetatable
local concat, insert, sort, unpack, collectgarbage = table.concat, table.insert, table.sort, unpack, collectgarbage
local sub, find, gsub = string.sub, string.find, string.gsub

-- Maximum number of values that fit on the stack of one call.
local UNPACKED_MAX = 7997
-- Longer lists are sorted with a Lua comparator, so that the sort can be aborted.
local SORTED_AT_ONCE = 100000

-- A wrapped function first returns its error: a string, which gets the call's location, or a table.
local failing = native.failing

-- An error without a location prefix.
local function problem(text) return { err = "ERR " .. text } end

-- Read-only tables: scripts get an empty proxy that forwards reads to the real table.
local sealed = native.sealed
local READONLY = "Attempt to modify a readonly table"
local function refuse() error(READONLY, 2) end
local nothing = {}
local function seal(real)
    local front = {}
    sealed[front] = real
    return setmetatable(front, { __index = real, __newindex = refuse, __metatable = nothing })
end
nothing = seal({})

-- Converts a caught error table to its message.
local function caught(ok, problem, ...)
    if not ok and type(problem) == "table" and type(rawget(problem, "err")) == "string" then
        return false, rawget(problem, "err")
    end
    return ok, problem, ...
end

local function not_a_table(name, given)
    return "bad argument #1 to '" .. name .. "' (table expected, got " .. type(given) .. ")"
end

-- ---- redis

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
    call = native.call, pcall = native.pcall, acl_check_cmd = native.check,
}

function redis.error_reply(text, ...)
    if type(text) ~= "string" or select("#", ...) > 0 then return { err = "ERR wrong number or type of arguments" } end
    if sub(text, 1, 1) == "-" then text = sub(text, 2) end
    if not find(text, " ", 1, true) then text = "ERR " .. text end
    return { err = text }
end

function redis.status_reply(text, ...)
    if type(text) ~= "string" or select("#", ...) > 0 then return { err = "ERR wrong number or type of arguments" } end
    return { ok = text }
end

redis.sha1hex = failing(function(...)
    if select("#", ...) ~= 1 then return problem("wrong number of arguments") end
    local text = ...
    return nil, native.sha1hex(type(text) == "number" and tostring(text) or type(text) == "string" and text or "")
end)

redis.log = failing(function(level, ...)
    local count = select("#", ...)
    if count == 0 then return problem("redis.log() requires two arguments or more.") end
    level = tonumber(level)
    if not level then return problem("First argument must be a number (log level).") end
    if level < redis.LOG_DEBUG or level > redis.LOG_WARNING then return problem("Invalid debug level.") end
    local words = {}
    for at = 1, count do
        local word = select(at, ...)
        if type(word) == "string" or type(word) == "number" then words[#words + 1] = word end
    end
    native.log(level, concat(words, " "))
end)

redis.setresp = failing(function(...)
    if select("#", ...) ~= 1 then return problem("redis.setresp() requires one argument.") end
    local version = tonumber((...))
    if version ~= 2 and version ~= 3 then return problem("RESP version must be 2 or 3.") end
    native.setresp(version == 3)
end)

-- A script's effects always form one commit, so the replication settings are ignored.
function redis.replicate_commands() return true end
redis.set_repl = failing(function(...)
    if select("#", ...) ~= 1 then return problem("redis.set_repl() requires one argument.") end
    local flags = tonumber((...)) or 0
    if flags < redis.REPL_NONE or flags > redis.REPL_ALL then
        return problem("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
    end
end)

-- There is no debugger.
function redis.breakpoint() return false end
function redis.debug() end

-- ---- replacements for standard functions that could run forever or change shared state

function string.gsub(text, pattern, new, max)
    local by = new
    if type(new) == "table" then
        by = function(key) return new[key] end
    elseif type(new) ~= "function" then
        return gsub(text, pattern, new, max)
    end
    -- Repeating triples: the text before a match, its captures, and the match.
    local pieces, count = native.matches(text, pattern, max)
    for at = 2, #pieces, 3 do
        local captured = pieces[at]
        local value = by(unpack(captured, 1, captured.n))
        if not value then
            value = pieces[at + 1]
        elseif type(value) ~= "string" and type(value) ~= "number" then
            error("invalid replacement value (a " .. type(value) .. ")", 2)
        end
        pieces[at], pieces[at + 1] = value, ""
    end
    return concat(pieces), count
end
string.dump = nil

table.insert = failing(function(list, ...)
    if type(list) ~= "table" then return not_a_table("insert", list) end
    if sealed[list] then return READONLY end
    local count = select("#", ...)
    if count == 1 then
        rawset(list, #list + 1, (...))
        return
    end
    if count ~= 2 then return "wrong number of arguments to 'insert'" end
    local place, value = ...
    local at = tonumber(place)
    if not at then return "bad argument #2 to 'insert' (number expected, got " .. type(place) .. ")" end
    if at >= 1 then return nil, insert(list, at, value) end
    for to = #list + 1, at + 1, -1 do list[to] = list[to - 1] end
    list[at] = value
end)

local function is_less(a, b) return a < b end
function table.sort(list, less)
    if less == nil and type(list) == "table" and #list > SORTED_AT_ONCE then less = is_less end
    return sort(list, less)
end

math.random, math.randomseed = native.random, native.randomseed

local env = {
    redis = seal(redis), string = seal(string), table = seal(table), math = seal(math),
    coroutine = seal(coroutine), bit = seal(native.bit), struct = seal(native.struct),
    cjson = seal(native.cjson), cmsgpack = seal(native.cmsgpack), os = seal({ clock = native.clock }),
    _VERSION = _VERSION, error = error, xpcall = xpcall, select = select, type = type, tostring = tostring,
    tonumber = tonumber, pairs = native.pairs, ipairs = ipairs, next = next, assert = assert, rawequal = rawequal,
    loadstring = native.loadstring, gcinfo = gcinfo,
}

-- Valkey's name for `redis`.
env.server = env.redis

function env.pcall(...) return caught(pcall(...)) end

env.unpack = failing(function(list, from, to)
    if type(list) ~= "table" then return not_a_table("unpack", list) end
    if from == nil and to == nil and #list <= UNPACKED_MAX + 2 then return nil, unpack(list) end
    from, to = tonumber(from or 1) or 1, tonumber(to or #list) or 0
    if to < from then return end
    if not (to - from < UNPACKED_MAX and from > -2 ^ 31 and to < 2 ^ 31) then return "too many results to unpack" end
    return nil, unpack(list, from, to)
end)

function env.load(reader, name)
    if type(reader) ~= "function" then
        error("bad argument #1 to 'load' (function expected, got " .. type(reader) .. ")", 2)
    end
    local pieces = {}
    while true do
        local piece = reader()
        if piece == nil or piece == "" then break end
        if type(piece) ~= "string" then return nil, "reader function must return a string" end
        pieces[#pieces + 1] = piece
    end
    return native.loadstring(concat(pieces), name or "=(load)")
end

-- Scripts cannot stop or tune the garbage collector.
env.collectgarbage = failing(function(what, value)
    if what == nil or what == "collect" or what == "count" or what == "step" then
        return nil, collectgarbage(what, value)
    elseif what == "stop" or what == "restart" then
        return nil, 0
    elseif what == "setpause" or what == "setstepmul" then
        return nil, 200
    end
    return "bad argument #1 to 'collectgarbage' (invalid option '" .. tostring(what) .. "')"
end)

env.rawget = failing(function(list, key)
    if type(list) ~= "table" then return not_a_table("rawget", list) end
    return nil, rawget(sealed[list] or list, key)
end)

env.rawset = failing(function(list, key, value)
    if type(list) ~= "table" then return not_a_table("rawset", list) end
    if sealed[list] then return problem(READONLY) end
    return nil, rawset(list, key, value)
end)

env.setmetatable = failing(function(list, meta)
    if type(list) ~= "table" then return not_a_table("setmetatable", list) end
    if meta ~= nil and type(meta) ~= "table" then
        return "bad argument #2 to 'setmetatable' (nil or table expected)"
    end
    if sealed[list] then return problem(READONLY) end
    if (getmetatable(list) or nothing).__metatable ~= nil then return "cannot change a protected metatable" end
    return nil, setmetatable(list, meta)
end)
env.getmetatable = getmetatable

-- Strings share one metatable.
getmetatable("").__metatable = seal({ __index = env.string })

env._G = seal(env)
setmetatable(env, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
})

return env, { seal = seal, problem = problem, refuse = refuse, nothing = nothing, log = redis.log }
