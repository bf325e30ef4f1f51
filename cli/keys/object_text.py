"""Pretty-prints Python objects that were stored with `codec="objects"`."""

import sys
from contextlib import nullcontext

ARRAY_ITEMS = 100  # of a longer array, only the ends are shown


def object_text(value: bytes, width: int | None = None) -> str:
    """Pretty-print a value stored with `codec="objects"`. Return "" for any other value."""
    if value.isascii():  # saves the imports
        return ""
    from pprint import pformat

    from dynamo_ray.codecs import objects

    try:
        decoded = objects.decode(value)
        numpy = sys.modules.get("numpy")
        with numpy.printoptions(threshold=ARRAY_ITEMS) if numpy else nullcontext():
            if width is None:
                return " ".join(map(str.strip, repr(decoded).splitlines()))
            return pformat(decoded, width=width, compact=True, sort_dicts=False)
    except Exception:  # whatever is wrong with a value, its bytes can still be shown
        return ""
