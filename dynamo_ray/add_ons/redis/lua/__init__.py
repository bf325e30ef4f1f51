"""Lua scripts of Redis clients, which run in separate processes."""
