"""Recognises the files of `aws dynamodb batch-write-item`, which list requests by table.

    {"TABLE": [{"PutRequest": {"Item": {…}}}, …], "OTHER": […]}

They may be within {"RequestItems": …}, beside options. The requests are read one by one, because
together they may be of any size.
"""

import re
from collections import Counter

TABLES = "the items of several DynamoDB tables share one set of keys; load each with a --prefix"
LOOK_AHEAD = 8192  # more characters than stand between two lists of requests

_NAME = r'"(?:[^"\\]|\\.)*+"'
_OPTION = r'"Return\w+"\s*:\s*"\w+"'
_START = re.compile(
    rf'\{{\s*((?:{_OPTION}\s*,\s*)*"RequestItems"\s*:\s*\{{\s*)?(?={_NAME}\s*:\s*\[\s*\{{\s*'
    r'"(?:PutRequest"\s*:\s*\{\s*"Item|DeleteRequest"\s*:\s*\{\s*"Key)"\s*:\s*\{)'
)
_BETWEEN = re.compile(rf"({_NAME})\s*:\s*(?=\[)|{_OPTION}|\}}")
# Matches a first line that ends too early to tell, such as `{"TABLE": [`.
_OPENING = re.compile(rf"\{{\s*+(?:{_NAME}\s*+:[\s\[{{]++)++")


def may_begin(line: str) -> bool:
    """Return whether a file with this first line may be a batch."""
    return bool(_START.match(line) or _OPENING.fullmatch(line))


class Batches:
    """Skips the text around the lists of requests, and notes if they are for several tables."""

    def __init__(self, notes: Counter[str]) -> None:
        self.open_braces = 0
        self._notes, self._table = notes, ""

    def skip(self, text: str, at: int) -> int:
        """Return the end of the next piece of such text, or `at` if none begins there."""
        if not (found := (_BETWEEN if self.open_braces else _START).match(text, at)):
            return at
        if not self.open_braces:
            self.open_braces = 2 if found[1] else 1
        elif found[0] == "}":
            self.open_braces -= 1
        elif found[1]:
            self._table = self._table or found[1]
            if found[1] != self._table:
                self._notes[TABLES] = 0
        return found.end()
