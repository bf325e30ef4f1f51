"""The commands for backups, and those that verify and repair data."""
