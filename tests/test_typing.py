"""Checks that mypy and pyright catch typical mistakes, and accept the manual's programs."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
PAGES = (
    "README.md",
    "docs/using/guide.md",
    "docs/using/codecs.md",
    "docs/using/datasets.md",
    "docs/using/exact.md",
    "docs/using/shared.md",
    "docs/reference/values.md",
)
RUN = re.compile(r"^<!-- run -->\n```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)

MISTAKES = """
from dataclasses import dataclass
from typing import TypedDict, assert_type

import dynamo_ray

@dataclass
class Cart:
    items: list[str]

class Row(TypedDict):
    clicks: int

def released_annotations(client: dynamo_ray.Client, items: dict[str, bytes]) -> bytes | None:
    client.put_many(items)
    client.put("a", memoryview(b""))
    found: dynamo_ray.Found = client.get("a")
    return found.value

cluster = dynamo_ray.start("t")
client = dynamo_ray.connect("t", resolver=dynamo_ray.last_write_wins, timeout_s=3)
carts = client.with_options(codec=Cart).with_options(r=1)
assert_type(client.get("a").value, bytes | None)
assert_type(carts.get("a").value, Cart | None)
assert_type(carts.get_many(["a"])["a"].siblings[0].value, Cart)
assert_type(next(carts.exact.scan("a"))[1].value, Cart | None)
assert_type(cluster.connect(codec=Row).exact.get("a").value, Row | None)
assert_type(client.with_options(codec=list[Cart]).get("a").value, list[Cart] | None)
assert_type(client.with_options(codec=dynamo_ray.codec(Cart)).get("a").value, Cart | None)
carts.delete("a", w=3)
carts.exact.add("a")
dynamo_ray.connect("t", codec="objects").put("a", {1})

dynamo_ray.start("t", durability="fsync")  # wrong
dynamo_ray.start("t", nodez=3)  # wrong
dynamo_ray.connect("t", timeout=3)  # wrong
dynamo_ray.connect("t", codec="jsno")  # wrong
dynamo_ray.connect("t", coordination="clients")  # wrong
dynamo_ray.codec("jsno")  # wrong
cluster.connect(timeout=3)  # wrong
client.with_options(timeout=3)  # wrong
client.get("a", timeout=3)  # wrong
client.delete("a", timeout=3)  # wrong
client.put("a", b"", ttl=3)  # wrong
client.put("a", "text")  # wrong
client.put_many({"a": "text"})  # wrong
client.update("a", lambda old: "text")  # wrong
client.exact.put("a", "text")  # wrong
client.exact.put_many({"a": "text"})  # wrong
carts.put("a", {"items": []})  # wrong

async def main() -> None:
    async with await dynamo_ray.connect_async("t", codec=Cart) as carts:
        assert_type((await carts.get("a")).value, Cart | None)
        await carts.exact.put("a", "text")  # wrong
        await carts.with_options(codec=bytes).put("a", "text")  # wrong
"""


def output_of(*command):
    command = [sys.executable, "-m", *command]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280).stdout


def mypy(files):
    for line in output_of("mypy", "--output=json", *files).splitlines():
        if line and (one := json.loads(line))["severity"] == "error":
            yield one["file"], one["line"], one["message"]


def pyright(files):
    report = output_of("pyright", "--outputjson", "--pythonpath", sys.executable, *files)
    for one in json.loads(report)["generalDiagnostics"]:
        if one["severity"] == "error":
            yield one["file"], one["range"]["start"]["line"] + 1, one["message"]


@pytest.mark.extended
@pytest.mark.parametrize("checker", [mypy, pytest.param(pyright, marks=pytest.mark.slow)])
def test_type_checkers_accept_documented_examples_and_report_each_planted_mistake(
    checker, tmp_path, monkeypatch
):
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # it would look for a newer release
    # The project's strict options reuse the cache of `make lint`, so each file relaxes them.
    head = "# mypy: allow-untyped-defs, allow-untyped-calls, allow-any-generics\n"
    programs = {Path(one).stem: RUN.findall((ROOT / one).read_text("utf-8")) for one in PAGES}
    sources = {
        f"{name}_program.py": head + "\n".join(blocks)
        for name, blocks in (programs | {"mistakes": [MISTAKES]}).items()
    }
    for name, source in sources.items():
        (tmp_path / name).write_text(source, "utf-8")
    reported = {
        sources[Path(file).name].splitlines()[line - 1]: message
        for file, line, message in checker([tmp_path / name for name in sources])
    }
    wrong = {line for line in MISTAKES.splitlines() if line.endswith("# wrong")}
    refused = [f"{line}\n  {text}" for line, text in reported.items() if line not in wrong]
    assert not refused, "\n".join(refused)
    assert wrong - reported.keys() == set()
