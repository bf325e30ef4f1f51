"""A server for Redis clients, which runs in a coordinator and stores its data in exact keys.

    listener ─► connection ─► pipeline ─► dispatch ─► commands ─► store ─► logic/ ─► coordinator

See docs/using/redis.md.
"""
