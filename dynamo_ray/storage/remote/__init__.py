"""Connections to the object stores that hold backups, and the meaning of their errors."""
