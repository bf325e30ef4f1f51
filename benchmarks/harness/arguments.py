"""The parser and the argument types of the benchmarks' command lines."""

import argparse


def parser_for(method: str | None, epilog: str | None = None) -> argparse.ArgumentParser:
    """Return a parser whose help shows `method`, a benchmark's docstring, with its layout."""
    return argparse.ArgumentParser(
        description=method, epilog=epilog, formatter_class=argparse.RawDescriptionHelpFormatter
    )


def count(text: str, least: int = 1) -> int:
    if int(text) < least:
        raise argparse.ArgumentTypeError(f"{text} is too few; give at least {least}")
    return int(text)
