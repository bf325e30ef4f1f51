"""The asyncio servers of storage nodes and coordinators. They do not depend on Ray.

The servers pass network, disk and timer events to the state machines in `core`, which make all
decisions, and perform the effects that the state machines return.
"""
