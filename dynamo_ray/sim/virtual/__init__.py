"""Deterministic simulation of time, processes, threads, TCP connections and disks."""
