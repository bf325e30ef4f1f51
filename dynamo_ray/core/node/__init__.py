"""A storage node's request handling and admission control, as state machines without I/O."""
