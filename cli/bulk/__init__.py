"""The commands `load` and `dump`, and their readers of file formats."""
