"""Decides which members to restart, move, replace and add (docs/internals/keeper.md)."""
