"""Runs tests against a C library with switchable mutants, each test in a forked process.

The arguments are the library's path and a JSON list of (mutant number, test id). The outcomes go to
outcomes.json beside the library.
"""

import ctypes
import importlib.util
import json
import os
import random
import sys
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol

OUTCOMES = {10: "passed", 11: "failed"}  # by exit code


class ForkingPlugin:
    def __init__(self, library: Path, runs: list[tuple[int, str]]) -> None:
        self._library, self._runs = library, runs

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        items = {item.nodeid: item for item in session.items}
        outcomes = [self._outcome(number, items[test]) for number, test in self._runs]
        self._library.with_name("outcomes.json").write_text(json.dumps(outcomes))
        return True

    def _outcome(self, number: int, item: pytest.Item) -> str:
        if (child := os.fork()) == 0:
            try:
                ctypes.c_long.in_dll(ctypes.CDLL(str(self._library)), "mutant").value = number
                os.urandom = random.Random(0).randbytes  # the same node ids in every run
                item.config.option.tbstyle = "native"  # the default is slow to format
                _, call, _ = runtestprotocol(item, log=False)
                os._exit({name: code for code, name in OUTCOMES.items()}[call.outcome])
            finally:
                os._exit(1)
        return OUTCOMES.get(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), "crashed")


def main(library: Path, runs: list[tuple[int, str]]) -> int:
    # This must precede the first import of dynamo_ray, which would load the normal library.
    spec = importlib.util.spec_from_file_location("dynamo_ray.native._compiled", library)
    sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])
    options = ["-q", "-p", "no:cacheprovider", f"--basetemp={library.with_name('tmp')}"]
    tests = sorted({test for _, test in runs})
    return pytest.main([*options, *tests], [ForkingPlugin(library, runs)])


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), json.loads(sys.argv[2])))
