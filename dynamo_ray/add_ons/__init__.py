"""The features that stand on the store. Each uses it as a client would, and none may shape it.

redis/        the Redis port
crdt/         shared sets, dicts and flags
first_seen/   deduplication
rows/         tables as keys and values
keys.py       recognises the keys that these features store

The add-on for LangGraph is dynamo_ray/langgraph/, because programs import it by that name.
"""
