"""Measures whether a node's memory follows the live data of a session store."""
