"""The features that stand on the store. Each uses it as a client would, and none may shape it.

redis/        the Redis port
crdt/         shared sets, dicts and flags
first_seen/   deduplication
langgraph/    a checkpointer and a store for LangGraph
rows/         tables as keys and values
keys.py       recognises the keys that these features store
"""

from dynamo_ray._compat import moved

moved.keep_names(__name__, "keys")
