"""The pages of the manual, and the programs that their snippets make."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

PAGES = {
    str(path.relative_to(ROOT)): path.read_text("utf-8")
    for pattern in (
        "*.md",
        "docs/**/*.md",
        "benchmarks/*.md",
        "dynamo_ray/**/*.md",
        "examples/*.md",
    )
    for path in sorted(ROOT.glob(pattern))
}
README = PAGES["README.md"]

RUN = re.compile(r"^<!-- run -->\n```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
PROMISED = re.compile(r"^(\s*)(\S.*?)\s+# → (.+)$")


def program(page: str) -> str:
    """Join the runnable blocks of a page into one program that asserts the documented results."""
    lines = [
        "import sys",
        "def promised(value, text, where):",
        "    assert repr(value) == text, f'{where}: {value!r}, not {text}'",
    ]
    for block in RUN.findall(PAGES[page]):
        lines += [checked(line, page) for line in block.splitlines()]
    return "\n".join(lines) + "\n"


def checked(line: str, page: str) -> str:
    found = PROMISED.match(line)
    if found is None:
        return line
    indent, expression, promise = found.groups()
    shown = repr(ast.literal_eval(promise)) if not re.match(r"\w+\(", promise) else promise
    return f"{indent}promised(({expression}), {shown!r}, {page + ': ' + expression!r})"
