"""The Redis commands, by family. table.py lists them."""
