"""Makes a storage node start sooner, by keeping Arrow from importing pandas."""

import sys
from typing import Any


class _NoPandas:
    """An import hook that refuses pandas."""

    def find_spec(self, name: str, *_: Any) -> None:
        if name == "pandas":
            raise ModuleNotFoundError(
                "internal error: pandas cannot be imported while a storage node initialises Arrow",
                name=name,
            )


def warm_up_without_pandas() -> None:
    """Initialise Arrow while pandas is hidden, so that Arrow never imports pandas.

    Arrow looks for pandas once, when it creates its first array. Importing those 360 modules would
    cost more CPU time than the rest of a node's startup.
    """
    from dynamo_ray.storage.codec import warm_up

    finder = _NoPandas()
    sys.meta_path.insert(0, finder)
    try:
        warm_up()
    finally:
        sys.meta_path.remove(finder)
