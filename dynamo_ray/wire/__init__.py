"""Authenticated TCP connections that carry framed messages between processes."""
