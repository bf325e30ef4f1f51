"""Argument types for the benchmarks' command lines."""

from __future__ import annotations

import argparse


def count(text: str, least: int = 1) -> int:
    if int(text) < least:
        raise argparse.ArgumentTypeError(f"{text} is too few; give at least {least}")
    return int(text)
