"""The suites of suites.toml: how one is run, and how its results are judged."""

import os
import subprocess
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from tests.system.redis_clients import installation
from tests.system.redis_clients.installation import BUILD, HERE, NODE, PYTHON

TIMEOUT_S = 600


@dataclass(frozen=True)
class Server:
    """The address of a Redis port, with its password. A `rediss://` URL needs `ca_file`."""

    url: str
    ca_file: str = ""


@dataclass
class Results:
    """The names of a suite's tests by outcome, and a description of each unexpected result."""

    passed: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    surprises: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Suite:
    """A test suite, as configured in suites.toml, which describes the fields."""

    name: str
    package: str
    own: str = ""
    theirs: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    tls: bool = False
    consistency: str = "strict"
    skips: int = 0
    failures: dict[str, list[str]] = field(default_factory=dict)

    @property
    def is_node(self) -> bool:
        return self.own.startswith("node/")

    @property
    def version(self) -> str:
        versions = installation.NPM_VERSIONS if self.is_node else installation.PYPI_VERSIONS
        return versions[self.package]

    @property
    def log(self) -> Path:
        return BUILD / f"{self.name}.log"

    def run(self, server: Server) -> Results:
        report = BUILD / f"{self.name}.xml"
        report.unlink(missing_ok=True)
        command, folder = self._command(server, report)
        with self.log.open("w") as log:
            try:
                code = subprocess.run(
                    command,
                    cwd=folder,
                    env=self._environment(server),
                    stdout=log,
                    stderr=log,
                    timeout=TIMEOUT_S,
                ).returncode
            except subprocess.TimeoutExpired:
                return Results(surprises=[f"did not end within {TIMEOUT_S} s"])
        results = _read_junit(report) if report.exists() else Results()
        results.surprises = self._surprises(results, code)
        return results

    def _command(self, server: Server, report: Path) -> tuple[list[str | Path], Path]:
        """Return the command that runs the tests, and the folder to run it in."""
        if self.is_node:
            reporters = ["--test-reporter=junit", f"--test-reporter-destination={report}"]
            reporters += ["--test-reporter=spec", "--test-reporter-destination=stdout"]
            return ["node", *reporters, Path(self.own).name], NODE
        pytest = [PYTHON, "-m", "pytest", "-c", HERE / "python/pytest.ini", f"--junitxml={report}"]
        if self.own:
            return [*pytest, HERE / self.own], HERE / "python"
        source = installation.source_of(self.package)
        arguments = [argument.format(url=server.url, source=source) for argument in self.theirs]
        roots = [f"--rootdir={source}", f"--confcutdir={source}"]
        return [*pytest, *roots, "-p", "redirection", *arguments], source

    def _environment(self, server: Server) -> dict[str, str]:
        # Some clients take their address from variables such as REDIS_HOST.
        inherited = {name: text for name, text in os.environ.items() if "REDIS" not in name}
        return {
            **inherited,
            **self.environment,
            "PYTHONPATH": str(HERE / "python"),
            "TEST_URL": server.url,
            "TEST_CA_FILE": server.ca_file,
            "NODE_EXTRA_CA_CERTS": server.ca_file,
        }

    def _surprises(self, results: Results, exit_code: int) -> list[str]:
        known = {name for names in self.failures.values() for name in names}
        found = [f"{name} failed" for name in results.failed if name not in known]
        for name in sorted(known):
            if name in results.passed:
                found.append(f"{name} is listed as a known failure, but passed")
            elif name not in results.failed:
                found.append(f"{name} is listed as a known failure, but did not run")
        # Some suites skip their tests if they cannot connect.
        if len(results.skipped) != self.skips:
            found.append(f"{len(results.skipped)} tests were skipped instead of {self.skips}")
        if not results.passed:
            found.append("no test passed")
        if exit_code != (1 if results.failed else 0):
            found.append(f"the tests exited with code {exit_code}")
        return found


def load() -> list[Suite]:
    tables = tomllib.loads((HERE / "suites.toml").read_text())
    return [Suite(name, **table) for name, table in tables.items()]


def _read_junit(report: Path) -> Results:
    results = Results()
    for case in ElementTree.parse(report).iter("testcase"):
        name = case.attrib["name"]
        tags = {child.tag for child in case}
        if tags & {"failure", "error"}:
            results.failed.append(name)
        elif "skipped" in tags:
            results.skipped.append(name)
        else:
            results.passed.append(name)
    return results
