"""The in-memory data of a storage node: key states by partition, hints and Merkle trees."""
