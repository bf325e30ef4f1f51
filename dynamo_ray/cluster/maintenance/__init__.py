"""Backups, logs, and the offline tools for data directories."""
