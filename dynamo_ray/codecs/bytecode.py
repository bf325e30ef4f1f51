"""Tells which Python's bytecode a pickle holds, because another Python's would crash the reader.

cloudpickle stores the bytecode of functions and classes that cannot be imported. Such a pickle gets
a mark with its Python's version. One without a mark is recognised by its instructions.
"""

import pickle
import pickletools
import re
import sys
from collections import deque
from typing import Any

RUNNING = f"{sys.version_info.major}.{sys.version_info.minor}"

# The mark follows the protocol's number. It is a string that is pushed and popped at once.
_MARK = re.compile(rb"\x80.\x8c.dynamo_ray bytecode ([0-9]+\.[0-9]+)\n0", re.DOTALL)
# cloudpickle makes code by `_builtin_type("CodeType")(six numbers, bytecode, ...)`.
_CODE_TYPE = "CodeType"
_USUAL_CALL = re.compile(rb"CodeType\x94\x85\x94R\x94\((?:K.|M..|J....){6}(C.|B....)", re.DOTALL)
_CALL_PARTS = 9  # the class, the start of the arguments, six numbers and the bytecode


def marked(data: bytes) -> bytes:
    """Return a pickle of the same value that says which Python has written it."""
    text = f"dynamo_ray bytecode {RUNNING}\n".encode()
    mark = pickle.SHORT_BINUNICODE + bytes([len(text)]) + text + pickle.POP
    return b"".join([data[:2], mark, memoryview(data)[2:]])


def python_in_mark(data: bytes) -> str | None:
    """Return the version of Python in a pickle's mark, or None if it has no mark."""
    mark = _MARK.match(data)
    return mark[1].decode() if mark else None


def python_by_content(data: bytes) -> str:
    """Return the version of Python that a pickle's bytecode is for, without unpickling anything.

    A pickle without bytecode is for the running Python.
    """
    # Searching is much faster than parsing. But it may find a pickle within a bytes value, so it
    # can only show that nothing is wrong.
    calls = data.count(_CODE_TYPE.encode())
    if calls == 1 and (call := _USUAL_CALL.search(data)):
        length = int.from_bytes(call[1][1:], "little")
        if python_of(data[call.end() : call.end() + length]) == RUNNING:
            return RUNNING
    code = _first_bytecode(data) if calls else None
    return RUNNING if code is None else python_of(code)


def python_of(code: bytes) -> str:
    """Return the version of Python that has compiled a `co_code`, up to 3.15.

    All compiled code has the instruction RESUME. Its number is 151 in Python 3.11 and 3.12, and 149
    in 3.13, and no later version puts these numbers in a `co_code`. Since 3.14 it is 128, and 3.15
    follows it with a cache entry, whose number is 0.
    """
    operations = code[::2]
    if 151 in operations:
        return "3.11 or 3.12"  # which compile some functions to the same bytes
    if 149 in operations:
        return "3.13"
    return "3.15" if b"\x80\x00" in operations else "3.14"


def _first_bytecode(data: bytes) -> bytes | None:
    """Return the bytecode of a pickle's first code object. The same Python wrote the others."""
    code_type = object()
    memo: dict[Any, Any] = {}
    pushed: deque[Any] = deque([None] * _CALL_PARTS, _CALL_PARTS)
    for operation, argument, _ in pickletools.genops(data):
        match operation.name:
            case "FRAME":
                continue
            case "MEMOIZE":
                memo[len(memo)] = pushed[-1]
            case "BINPUT" | "LONG_BINPUT":
                memo[argument] = pushed[-1]
            case "BINGET" | "LONG_BINGET":
                pushed.append(memo.get(argument))
            case "REDUCE" if pushed[-2] == _CODE_TYPE:
                pushed.append(code_type)
            case "MARK":
                pushed.append(operation)
            case _:
                pushed.append(argument)
        is_call = pushed[0] is code_type and isinstance(pushed[1], pickletools.OpcodeInfo)
        if is_call and isinstance(pushed[-1], bytes):
            return pushed[-1]
    return None
