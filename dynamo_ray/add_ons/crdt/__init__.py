"""Shared sets, dicts and flags: ordinary keys whose concurrent changes merge without conflicts."""
