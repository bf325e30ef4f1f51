"""Recognizes the forwarders, the small files at the old paths of modules that have moved."""

import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
WHOLE_TEXT = re.compile(
    r'"""Moved to ([\w.]+)\."""\n\n'
    r"from dynamo_ray import _forward\n\n"
    r"__getattr__ = _forward\(__name__\)\n"
)


@cache
def forwarders():
    """Map the file of each forwarder to the module that its docstring names."""
    texts = {file: file.read_text("utf-8") for file in ROOT.glob("dynamo_ray/**/*.py")}
    return {file: found[1] for file, text in texts.items() if (found := WHOLE_TEXT.fullmatch(text))}
