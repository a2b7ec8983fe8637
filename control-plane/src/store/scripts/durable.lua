-- Returns 0 if the server with KEYS[1] says that it has no append-only file, else 1.
local info = redis.pcall('INFO', 'persistence')
return type(info) == 'string' and info:find('aof_enabled:0', 1, true) and 0 or 1
