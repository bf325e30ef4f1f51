"""Tests Redis clients against a real cluster: python -m tests.system.redis_clients [SUITE …]

`make redis-test` runs all suites of suites.toml. The exit code is 1 if any result is unexpected.
"""

import argparse
import os
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trustme

import dynamo_ray
from tests.system.redis_clients import installation, suites
from tests.system.redis_clients.suites import Server, Suite

HOST = "127.0.0.1"
ROW = "{:<18}{:<9}{:<9}{:>11}{:>16}{:>9}{:>9}"


def main() -> int:
    chosen = _choose(suites.load())
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the cluster is stopped
    _install(chosen)
    print(ROW.format("suite", "version", "tests", "passed", "known failures", "skipped", "seconds"))
    as_expected = []
    for kind in sorted({(suite.tls, suite.consistency) for suite in chosen}):
        with _cluster(*kind) as server:
            as_expected += [
                run(one, server) for one in chosen if (one.tls, one.consistency) == kind
            ]
    print("All results are as expected." if all(as_expected) else "Some results are unexpected.")
    return 0 if all(as_expected) else 1


def run(suite: Suite, server: Server) -> bool:
    """Run a suite, print its row of the table, and return whether its results are as expected."""
    began = time.monotonic()
    results = suite.run(server)
    known = {
        reason: sum(name in names for name in results.failed)
        for reason, names in suite.failures.items()
    }
    author = "ours" if suite.own else "theirs"
    passed = f"{len(results.passed)} of {len(results.passed) + len(results.failed)}"
    numbers = sum(known.values()), len(results.skipped), round(time.monotonic() - began)
    lines = [ROW.format(suite.name, suite.version, author, passed, *numbers)]
    lines += [f"    {count} known: {reason}" for reason, count in known.items()]
    lines += [f"    UNEXPECTED: {surprise}" for surprise in results.surprises]
    if results.surprises:
        lines.append(f"    see {suite.log}")
    print("\n".join(lines), flush=True)
    return not results.surprises


def _choose(known: list[Suite]) -> list[Suite]:
    names = [suite.name for suite in known]
    parser = argparse.ArgumentParser(prog="python -m tests.system.redis_clients")
    parser.add_argument("suites", nargs="*", help=f"default: {' '.join(names)}")
    wanted = parser.parse_args().suites or names
    if unknown := set(wanted) - set(names):
        parser.error(f"there is no suite {min(unknown)!r}; choose from {', '.join(names)}")
    return [suite for suite in known if suite.name in wanted]


def _install(chosen: list[Suite]) -> None:
    print(f"Installing the clients in {installation.BUILD}", flush=True)
    if any(suite.is_node for suite in chosen):
        installation.install_node_clients()
    if not all(suite.is_node for suite in chosen):
        installation.install_python_clients()
    for suite in chosen:
        if suite.theirs:
            installation.source_of(suite.package)


@contextmanager
def _cluster(tls: bool, consistency: str) -> Iterator[Server]:
    """Start three nodes in a new local Ray cluster and a temporary folder, with a Redis port."""
    with tempfile.TemporaryDirectory() as home:
        os.environ["DYNAMO_RAY_HOME"] = home
        os.environ.pop("RAY_ADDRESS", None)
        encrypt = _write_certificates(Path(home, "tls")) if tls else "off"
        port = _free_port()
        with dynamo_ray.start(
            "clients",
            nodes=3,
            coordinators=1,
            encrypt=encrypt,
            redis_port=port,
            redis_consistency=consistency,
        ) as cluster:
            address = f":{cluster.token}@{HOST}:{port}"
            if tls:
                yield Server(f"rediss://{address}", f"{encrypt}/ca.crt")
            else:
                yield Server(f"redis://{address}")


def _write_certificates(folder: Path) -> str:
    folder.mkdir()
    authority = trustme.CA()
    certificate = authority.issue_cert(HOST)
    authority.cert_pem.write_to_path(folder / "ca.crt")
    certificate.cert_chain_pems[0].write_to_path(folder / "tls.crt")
    (folder / "tls.key").touch(0o600)
    certificate.private_key_pem.write_to_path(folder / "tls.key")
    return str(folder)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return probe.getsockname()[1]


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
