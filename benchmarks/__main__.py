"""Lists the benchmarks, or runs one."""

import sys
from collections.abc import Sequence

from benchmarks import catalog

DEFAULT = "speed_beside_peers"
USAGE = f"""\
python -m benchmarks list             list the benchmarks
python -m benchmarks NAME [OPTIONS]   run one; --help shows its options
python -m benchmarks [OPTIONS]        run {DEFAULT}
"""


def main(argv: Sequence[str]) -> None:
    match argv:
        case ["list" | "-h" | "--help", *_]:
            print(USAGE, catalog.listing(), sep="\n")
        case [name, *_] if name in catalog.QUESTIONS:
            catalog.run(*argv)
        case [name, *_] if not name.startswith("-"):
            sys.exit(f"there is no benchmark {name}; choose one of these:\n\n{catalog.listing()}")
        case _:
            catalog.run(DEFAULT, *argv)


if __name__ == "__main__":
    main(sys.argv[1:])
