"""How Redis commands become reads and conditional writes of exact keys."""
