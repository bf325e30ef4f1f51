"""Compares the throughput and the hedging of two checkouts on an overloaded machine."""
