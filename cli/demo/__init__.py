"""The commands `demo` and `sim`."""
