"""A server for Redis clients, which runs in a coordinator and stores its data in exact keys.

    listener ─► connection ─► pipeline ─► session ─► commands ─► store ─► core/redis ─► coordinator

See docs/using/redis.md.
"""
