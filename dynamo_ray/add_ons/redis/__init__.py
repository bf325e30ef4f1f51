"""A server for Redis clients, which runs in a coordinator and stores data in linearizable keys.

    listener ─► connection ─► pipeline ─► dispatch ─► commands ─► store ─► logic/ ─► coordinator

See docs/using/redis.md.
"""
