"""Converts the rows of tables to keys and values and back, for `load` and for datasets."""
