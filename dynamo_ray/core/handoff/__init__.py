"""Hinted handoff (Dynamo §4.6): when a stand-in delivers its copies to their owner.

The hints themselves are in replica/hints.py.
"""
