"""Reads the code of the manual's pages."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def code_of(page: str) -> str:
    text = (ROOT / "docs" / "using" / page).read_text("utf-8")
    return "\n".join(re.findall(r"^```python\n(.*?)^```$", text, re.DOTALL | re.MULTILINE))
