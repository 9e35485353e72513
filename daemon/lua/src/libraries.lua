-- Function libraries: their environment during loading, and how their functions are called.
--
-- A VM loads a library once. Each call sees the variables as they were after loading, because it may
-- run on any thread and may be retried. All state that a call could reach is reset before the next.
local native, env, shared = ...
local failing, sealed, get_upvalue, set_upvalue = native.failing, native.sealed, native.get_upvalue, native.set_upvalue
local seal, problem, refuse, nothing = shared.seal, shared.problem, shared.refuse, shared.nothing
local find = string.find

-- Functions registered by the library being loaded, in order; nil when none is loading.
local named
local FLAGS = {
    ["no-writes"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true,
    ["allow-cross-slot-keys"] = true,
}

local function nonexistent(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end

local function is_text(value) return type(value) == "string" or type(value) == "number" end

-- Parses the arguments of redis.register_function. Returns an error, or nil and the function.
local function read_function(...)
    local count, first, second = select("#", ...), ...
    if count < 1 or count > 2 then return "wrong number of arguments to redis.register_function" end
    if count == 2 then
        if not is_text(first) then return "first argument to redis.register_function must be a string" end
        if type(second) ~= "function" then return "second argument to redis.register_function must be a function" end
        return nil, { name = tostring(first), callback = second, flags = {} }
    end
    if type(first) ~= "table" then
        return "calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments)."
    end
    local own = { flags = {} }
    for key, value in next, first do
        if key == "function_name" or key == "description" then
            if not is_text(value) then return key .. " argument given to redis.register_function must be a string" end
            own[key == "description" and key or "name"] = tostring(value)
        elseif key == "callback" then
            if type(value) ~= "function" then
                return "callback argument given to redis.register_function must be a function"
            end
            own.callback = value
        elseif key == "flags" then
            if type(value) ~= "table" then
                return "flags argument to redis.register_function must be a table representing function flags"
            end
            for _, flag in ipairs(value) do
                if not FLAGS[flag] then return "unknown flag given" end
                own.flags[#own.flags + 1] = flag
            end
        else
            return "unknown argument given to redis.register_function"
        end
    end
    if not own.name then return "redis.register_function must get a function name argument" end
    if not own.callback then return "redis.register_function must get a callback argument" end
    return nil, own
end

-- The only globals that a library sees while it loads.
local loading = { redis = seal(setmetatable({
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3, log = shared.log,
    REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
    register_function = failing(function(...)
        if not named then return problem("redis.register_function can only be called on FUNCTION LOAD command") end
        local why, own = read_function(...)
        if why then return problem(why) end
        if not find(own.name, "^[%w_]+$") then
            return problem("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
        end
        if named[own.name] then return problem("Function already exists in the library") end
        named[own.name] = own
        named[#named + 1] = own
    end),
}, { __index = nonexistent })) }
loading.server = loading.redis

-- The globals of libraries. They lack KEYS and ARGV, which functions receive as arguments.
local of_library = setmetatable({}, {
    __index = function(_, name)
        local value
        if named then value = loading[name] elseif name ~= "KEYS" and name ~= "ARGV" then value = rawget(env, name) end
        if value == nil then
            error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
        end
        return value
    end,
    __newindex = refuse, __metatable = nothing,
})

-- Stateless built-in functions that a library can capture while it loads.
local stateless = {}
for _, functions in ipairs({ string, sealed[loading.redis] }) do
    for _, value in next, functions do stateless[value] = true end
end

-- Copies the tables and upvalues that a function can reach. False if it reaches a string iterator, which cannot be copied.
local function snapshot(callback)
    local tables, upvalues, seen, pending = {}, {}, {}, {}
    local function reach(value)
        local kind = type(value)
        if (kind == "table" or kind == "function") and not (seen[value] or sealed[value] or stateless[value]) then
            seen[value], pending[#pending + 1] = true, value
        end
    end
    reach(callback)
    while #pending > 0 do
        local object = pending[#pending]
        pending[#pending] = nil
        if type(object) == "table" then
            local copy = {}
            for key, value in next, object do
                copy[key] = value
                reach(key)
                reach(value)
            end
            tables[object] = copy
        elseif getfenv(object) ~= of_library then
            return false
        else
            for index = 1, math.huge do
                local exists, value = get_upvalue(object, index)
                if not exists then break end
                upvalues[#upvalues + 1] = { object, index, value }
                reach(value)
            end
        end
    end
    return { tables = tables, upvalues = upvalues }
end

-- Restores a snapshot. False if that is impossible, because a metatable may forbid its own removal.
local function restore(state)
    if not state then return false end
    for object, copy in next, state.tables do
        if getmetatable(object) ~= nil then return false end
        for key in next, object do
            if copy[key] == nil then object[key] = nil end
        end
        for key, value in next, copy do object[key] = value end
    end
    for _, upvalue in ipairs(state.upvalues) do set_upvalue(upvalue[1], upvalue[2], upvalue[3]) end
    return true
end

local function register(load)
    named = {}
    load()
    local functions = named
    named = nil
    return functions
end

-- Loaded libraries, keyed by compiled chunk. `last` is the most recently called function.
local loaded = setmetatable({}, { __mode = "k" })

local function call(load, name, keys, args)
    -- A failed load leaves its list of functions behind.
    named = nil
    local library = loaded[load]
    if not library or (library.last and not restore(library.last.state)) then
        loaded[load] = nil
        library = { functions = register(load) }
        loaded[load] = library
    end
    local own = library.functions[name]
    if own.state == nil then own.state = snapshot(own.callback) end
    library.last = own
    return own.callback(keys, args)
end

local function describe(load)
    local described = {}
    for at, own in ipairs(register(load)) do described[at] = { own.name, own.description or false, own.flags } end
    return described
end

-- Returns a closure that calls the named function, or lists the functions if there is no name.
local function of_source(load, name, keys, args)
    return function()
        if name then return call(load, name, keys, args) end
        return describe(load)
    end
end

return of_library, of_source
