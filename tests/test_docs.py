"""Checks that the documentation matches the code: names, defaults, commands, links and snippets.

Python blocks after the comment `<!-- run -->` are executed, all blocks of a page in one
interpreter. If a line ends in `# → X`, the repr of its expression must be X.
"""

import ast
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

import dynamo_ray
from cli.main import _application
from docs import generate_api
from dynamo_ray.add_ons.crdt.sim.checks import check_shared
from dynamo_ray.add_ons.first_seen.sim.checks import check_first_seen
from dynamo_ray.add_ons.redis.sim.clients import check_redis
from dynamo_ray.core.membership.machines import MACHINE, ZONE
from dynamo_ray.core.messages.messages import Code
from dynamo_ray.core.settings import Settings
from dynamo_ray.sim.black_box.calls import Calls
from dynamo_ray.sim.black_box.limits import Limits
from dynamo_ray.sim.black_box.promises import judge
from dynamo_ray.sim.checkers.history import History
from dynamo_ray.sim.checkers.mints import Mints
from dynamo_ray.sim.checkers.ordinary_keys import CHECKERS
from dynamo_ray.sim.checkers.prefix_checks import check_prefixes
from dynamo_ray.sim.workloads.exact import ExactHistory
from tests.sim.guards.test_coverage import GUARDS
from tests.support.manual import PAGES, README, ROOT, RUN, program

DATA = "/var/lib/dynamo_ray"
API = PAGES["docs/reference/api.md"]
SETTINGS = PAGES["docs/reference/settings.md"]
FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def between(page: str, name: str) -> str:
    """Return the text between the page's `name:begin` and `name:end` markers."""
    found = re.search(rf"<!-- {name}:begin -->\n(.*?)<!-- {name}:end -->", page, re.DOTALL)
    assert found, f"no markers {name}:begin and {name}:end"
    return found[1]


def rows(table: str) -> Iterator[list[str]]:
    """Yield the cells of each row of a Markdown table, skipping the header."""
    lines = [line for line in table.splitlines() if line.startswith("|")]
    for line in lines[2:]:
        yield [cell.strip() for cell in line.strip("|").split(" | ")]


# ---- names and numbers


def api_section(name: str) -> str:
    return API.split(f"\n### {name}\n")[1].split("\n##")[0]


@pytest.mark.extended
def test_api_reference_is_current() -> None:
    is_current = generate_api.page() == API  # a diff of the whole page would be slow
    assert is_current, "run `make docs`"


@pytest.mark.parametrize("name", dynamo_ray.__all__)
def test_every_public_name_is_documented(name: str) -> None:
    assert re.search(r"^(?!Derives from|Members without)[A-Z`].*\.$", api_section(name), re.M)


@pytest.mark.parametrize(
    "kind", [dynamo_ray.Client, dynamo_ray.Cluster, dynamo_ray.Found, dynamo_ray.ExactKeys]
)
def test_every_public_member_is_documented(kind: type) -> None:
    names = {name for name in dir(kind) if not name.startswith("_")} - {"all_of"}
    described = re.findall(r"^- `(\w+).*`(?::|\n\n ) \S", api_section(kind.__name__), re.M)
    assert names - set(described) == set()


def test_api_reference_begins_with_the_names_that_every_program_needs() -> None:
    assert re.findall(r"^### (\w+)$", API, re.MULTILINE)[:3] == ["start", "connect", "Client"]


@pytest.mark.parametrize("kind", ["Client", "ExactKeys", "SharedSet", "SharedDict", "SharedFlag"])
def test_api_reference_shows_the_true_signatures_of_blocking_methods(kind: str) -> None:
    shown = re.findall(r"^- `((\w+)\(.*)`$", api_section(kind), re.MULTILINE)
    assert shown
    for head, name in shown:
        (function,) = ast.parse(f"def {head}: ...").body
        true = inspect.signature(getattr(getattr(dynamo_ray, kind), name))
        parameters = [node for node in ast.walk(function.args) if isinstance(node, ast.arg)]
        assert {node.arg: ast.dump(node.annotation) for node in parameters} == {
            parameter.name: parsed(parameter.annotation)
            for parameter in list(true.parameters.values())[1:]
        }, head
        assert ast.dump(function.returns) == parsed(true.return_annotation), head


def parsed(annotation: str) -> str:
    return ast.dump(ast.parse(annotation, mode="eval").body)


def test_every_field_of_a_status_is_explained() -> None:
    page = PAGES["docs/reference/status.md"]
    for field in fields(dynamo_ray.NodeStatus):
        assert re.search(rf"[`.\]]{field.name}`", page) or field.name == "name", field.name


def test_settings_table_matches_code() -> None:
    settings = Settings()
    plain = {f.name: getattr(settings, f.name) for f in fields(settings)}
    groups = {name: plain.pop(name) for name in ("limits", "times")}
    for group, of in groups.items():
        plain |= {f"{group}.{f.name}": getattr(of, f.name) for f in fields(of)}
    written = {row[0].strip("`"): row[1] for row in rows(between(SETTINGS, "settings"))}
    assert written == {
        name: f"{value:,}" if isinstance(value, int) else str(value)
        for name, value in plain.items()
    }


def test_every_environment_variable_is_documented() -> None:
    sources = [path for part in ("dynamo_ray", "cli") for path in (ROOT / part).rglob("*.py")]
    text = "".join(path.read_text("utf-8") for path in sources)
    read = set(re.findall(r'"(DYNAMO_RAY_\w+)"', text))
    assert len(read) >= 6
    assert read <= set(re.findall(r"^\| `(\w+)` \|", SETTINGS, re.MULTILINE))


def test_documented_table_of_safeguards_matches_the_mutation_tests(rewrite: bool) -> None:
    """`pytest tests/test_docs.py --rewrite` updates the table."""
    cells = []
    for rule in sorted({guard.rule for guard in GUARDS}):
        guards = [guard for guard in GUARDS if guard.rule == rule]
        checkers = sorted({name for guard in guards for name in guard.caught_by})
        cells.append([rule, str(len(guards)), ", ".join(checkers)])
    page = PAGES["docs/internals/faults.md"]
    table = between(page, "guards")
    if rewrite:
        head = table.splitlines()[:2]
        lines = [*head, *(f"| {' | '.join(row)} |" for row in cells), ""]
        (ROOT / "docs/internals/faults.md").write_text(
            page.replace(table, "\n".join(lines)), "utf-8"
        )
        return
    assert list(rows(table)) == cells


def test_documented_table_of_faults_matches_the_chaos_tests() -> None:
    """faults.md has one row for each chaos drill."""
    chaos = ROOT / "tests/system/chaos"
    drills = "".join(path.read_text("utf-8") for path in sorted(chaos.glob("test_*.py")))
    table = list(rows(between(PAGES["docs/internals/faults.md"], "chaos")))
    assert len(table) == len(re.findall(r"\bkeep\(", drills))
    for fault, *_ in table:
        assert f'"{fault}"' in drills, fault


def test_every_checker_of_the_simulator_is_explained() -> None:
    page = PAGES["docs/internals/simulator.md"].split("## What is checked")[1]
    written = re.findall(r"^\| `(\w+)` \|", page, re.MULTILINE)
    verdicts = *ExactHistory().verdicts(), *check_prefixes(History(), ExactHistory(), (), (), 1)
    verdicts += check_shared(History(), (), ()) + check_first_seen((), (), False)
    of_some = [verdict.checker for verdict in (*verdicts, *check_redis(ExactHistory(), ()))]
    of_some += judge(Calls(), Limits())
    of_some += (verdict.checker for verdict in Mints().verdicts(Limits()))
    assert [name for name in written if name not in of_some] == [c.__name__ for c in CHECKERS]
    assert set(of_some) <= set(written)


def test_every_message_kind_is_in_protocol_table() -> None:
    from dynamo_ray.core.messages import encoding, kinds

    written = {
        int(number)
        for row in rows(
            PAGES["docs/internals/protocol.md"].split("## Messages")[1].split("\n## ")[0]
        )
        for number in row[0].split(",")
    }
    numbers = {value for value in vars(kinds).values() if isinstance(value, int)}
    assert written == numbers | set(encoding._BY_KIND)
    assert Code.UNAVAILABLE == 1 and Code.UNKNOWN == 2 and Code.NOT_READY == 10


# ---- commands


def commands(command: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    inner = getattr(command, "commands", None)
    if inner is None or (path and command.invoke_without_command):
        yield path, command
    for name, one in (inner or {}).items():
        yield from commands(one, (*path, name))


WHOLE = typer.main.get_command(_application())
COMMANDS = {(): WHOLE, **dict(commands(WHOLE))}


@pytest.mark.parametrize("path", [path for path in COMMANDS if path], ids=" ".join)
def test_every_command_is_documented(path: tuple[str, ...]) -> None:
    assert f"### dynamo-ray {' '.join(path)}\n" in PAGES["docs/reference/cli.md"]


def test_help_and_docstring_of_start_lead_with_the_seven_first_arguments(
    capsys: pytest.CaptureFixture[str],
) -> None:
    first = {"name", "nodes", "n", "r", "w", "data_dir", "durability"}
    paragraphs = inspect.getdoc(dynamo_ray.start).split("\n\n")
    first_list = next(text for text in paragraphs if text.startswith("- "))
    assert set(re.findall(r"^- `(\w+)`", first_list, re.MULTILINE)) == first

    WHOLE.main(["start", "--help"], "dynamo-ray", standalone_mode=False)
    listed = re.findall(
        r"^  (?:\[|--)?([\w-]+)", capsys.readouterr().out.split("Arguments:")[1], re.M
    )
    assert {name.lower().replace("-", "_") for name in listed[:7]} == first


def test_docstring_of_start_describes_every_argument() -> None:
    arguments = inspect.signature(dynamo_ray.start).parameters.keys() - {"ray_options"}
    assert arguments <= set(re.findall(r"`(\w+)`", inspect.getdoc(dynamo_ray.start)))


def test_commands_shown_in_docs_exist_with_their_options() -> None:
    shown = [
        (page, line)
        for page, text in PAGES.items()
        for line in re.findall(r"(?:^\$ |`)dynamo-ray ([^`\n]+)", text, re.MULTILINE)
    ]
    assert len(shown) > 40
    for page, line in shown:
        words = re.sub(r"'[^']*'|\"[^\"]*\"", "VALUE", line).split(" #")[0].split(" -- ")[0].split()
        first = 0 if words[0].startswith("-") else 2
        path = next((p for n in (first, 1) if (p := tuple(words[:n])) in COMMANDS), None)
        assert path is not None, f"{page}: no command in `dynamo-ray {line}`"
        known = {opt for one in COMMANDS[path].params for opt in one.opts} | {"--help", "-h"}
        given = {word.split("=")[0] for word in words if re.match(r"--?[a-z]", word)}
        assert given <= known, f"{page}: dynamo-ray {line}"


# ---- terms

SYNONYMS = {
    "stand-in": r"fallback (node|replica)",
    "dashboard": r"(live|monitoring) page",
    "C extension": r"\bC library",
}


@pytest.mark.parametrize("term", SYNONYMS)
def test_manual_and_help_use_one_term_for_one_thing(term: str) -> None:
    texts = {page: text for page, text in PAGES.items() if page.startswith(("docs/", "README"))}
    for path, command in COMMANDS.items():
        helps = (getattr(one, "help", None) or "" for one in (command, *command.params))
        texts[" ".join(("dynamo-ray", *path))] = " ".join(helps)
    synonym = re.compile(SYNONYMS[term], re.IGNORECASE)
    places = [place for place, text in texts.items() if synonym.search(" ".join(text.split()))]
    assert not places, f"say {term!r}"


# ---- links and tests


@pytest.mark.parametrize("page", PAGES)
def test_links_have_existing_targets(page: str) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", FENCE.sub("", PAGES[page])):
        if "://" in target:
            continue
        path, _, anchor = target.partition("#")
        file = (ROOT / page).parent / path if path else ROOT / page
        assert file.exists(), f"{page} links to {target}"
        if anchor:
            assert anchor in anchors(file.read_text("utf-8")), f"{page} links to {target}"


def test_table_of_contents_lists_all_pages() -> None:
    cells = " ".join(links for _, links in rows(PAGES["docs/README.md"]))
    listed = {f"docs/{target}" for target in re.findall(r"\]\((.+?)\)", cells)}
    assert {page for page in PAGES if page.startswith("docs/")} - listed == {"docs/README.md"}


def test_index_of_examples_lists_every_example() -> None:
    listed = [re.findall(r"\]\((.+?)\)", row[0]) for row in rows(PAGES["examples/README.md"])]
    assert listed == [[file.name] for file in sorted(ROOT.glob("examples/*.py"))]


def test_classes_that_the_readme_names_are_in_the_files_that_it_links() -> None:
    parts = [row for row in rows(README) if "](dynamo_ray/" in row[-1]]
    named = [(name, links) for _, text, links in parts for name in re.findall(r"`(\w+)`", text)]
    assert named
    for name, links in named:
        files = [ROOT / path for path in re.findall(r"\]\((.+?\.py)\)", links)]
        assert any(f"\nclass {name}(" in file.read_text("utf-8") for file in files), name


@pytest.mark.extended
def test_pages_named_in_code_and_messages_exist() -> None:
    folders = "dynamo_ray", "cli", "benchmarks", "examples", "docs"
    for file in (*ROOT.iterdir(), *(x for name in folders for x in (ROOT / name).rglob("*"))):
        if file.suffix in (".py", ".c", ".h", ".yml", ".yaml", ".md"):
            named = set(re.findall(r"\bdocs/[\w/]+\.md", file.read_text("utf-8")))
            assert named <= PAGES.keys(), file


def anchors(text: str) -> set[str]:
    """Return the link anchors of all headings in a Markdown text."""
    titles = re.findall(r"^#+ (.+)$", FENCE.sub("", text), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES)
def test_tests_and_files_named_in_docs_exist(page: str) -> None:
    text = PAGES[page]
    for path, name in re.findall(r"`(tests/[\w/]+\.py)(?:::(\w+))?`", text):
        assert (ROOT / path).exists(), f"{page} names {path}"
        assert not name or f"def {name}(" in (ROOT / path).read_text("utf-8"), f"{page}: {name}"
    packages = "|".join(one.name for one in (ROOT / "dynamo_ray").iterdir() if one.is_dir())
    for path in re.findall(rf"`(?:dynamo_ray/)?((?:{packages})/[\w/]+\.(?:py|c))", text):
        assert (ROOT / "dynamo_ray" / path).exists(), f"{page} names {path}"


def test_functions_on_the_way_of_a_put_exist() -> None:
    section = PAGES["docs/internals/architecture.md"].split("## How a put travels")[1]
    named = re.findall(r"`([\w/]+\.(?:py|c))`: ((?:`[\w.]+`(?:, )?)+)", section.split("\n## ")[0])
    assert len(named) > 30
    for path, names in named:
        source = (ROOT / "dynamo_ray" / path).read_text("utf-8")
        for name in re.findall(r"\w+", names):
            defined = rf"^\S.*[ *]{name}\(" if path.endswith(".c") else rf"(def|class) {name}\b"
            assert re.search(defined, source, re.MULTILINE), f"{path} has no {name}"


def test_each_documented_guarantee_and_invariant_names_its_test() -> None:
    text, table = PAGES["docs/internals/invariants.md"].split("## Promises")
    rules = re.split(r"\n(?:- \*\*|### )", text)[1:]
    assert len(rules) >= 30
    assert [rule for rule in rules if "`tests/" not in rule] == []
    listed = PAGES["docs/using/limits.md"].split("\n## Promises")[1]
    promises = re.findall(r"^- \*\*(.+?)\.?\*\*", listed, re.MULTILINE)
    assert len(promises) >= 5
    assert [promise for _, promise, _, tests in rows(table) if "`tests/" in tests] == promises
    assert set(judge(Calls(), Limits())) <= set(re.findall(r"`(\w+)`", table))


BLACK_BOX = {
    file.name: file.read_text("utf-8") for file in ROOT.glob("dynamo_ray/sim/black_box/*.py")
}
PROMISE_NAME = re.compile(r"`([a-z]+(?:-[a-z]+)+)`")


def checkers_by_promise() -> dict[str, list[str]]:
    table = PAGES["docs/internals/invariants.md"].split("## Promises")[1]
    return {row[0].strip("`"): re.findall(r"`(\w+)`", row[2]) for row in rows(table)}


@pytest.mark.parametrize("checker", judge(Calls(), Limits()))
def test_checker_cites_the_promises_that_the_manual_lists_it_for(checker: str) -> None:
    (text,) = (
        ast.get_docstring(node) or ""
        for source in BLACK_BOX.values()
        for node in ast.parse(source).body
        if isinstance(node, ast.FunctionDef) and node.name == checker
    )
    listed = {name for name, checkers in checkers_by_promise().items() if checker in checkers}
    assert listed and set(PROMISE_NAME.findall(text)) == listed


def test_promises_and_sections_that_the_checkers_cite_exist() -> None:
    text = "".join(BLACK_BOX.values())
    assert set(PROMISE_NAME.findall(text)) <= checkers_by_promise().keys()
    sections = re.findall(r"\b(docs/[\w/-]+\.md)#([\w-]+)", text)
    assert sections
    for page, anchor in sections:
        assert anchor in anchors(PAGES[page]), f"{page}#{anchor}"


def test_every_page_starts_with_title() -> None:
    for page, text in PAGES.items():
        assert text.startswith("# "), page
        assert text.endswith("\n") and not text.endswith("\n\n"), page


def test_version_matches_changelog_and_deployment_files() -> None:
    version = dynamo_ray.__version__
    heading = re.findall(r"^## (.*)$", PAGES["CHANGELOG.md"], re.MULTILINE)[0]
    date = "unreleased" if ".dev" in version else r"\d{4}-\d\d-\d\d"
    assert re.fullmatch(rf"{re.escape(version)} \({date}\)", heading)
    for file in ("cluster.yaml", "deploy/kuberay/kuberay.yaml"):
        wheels = re.findall(r"dynamo_ray-([\w.]+)-\S*\.whl", (ROOT / file).read_text("utf-8"))
        assert set(wheels) == {version}, file


# ---- snippets


@pytest.mark.parametrize("page", [page for page, text in PAGES.items() if RUN.search(text)])
def test_doc_snippets_still_compile_after_result_assertions_are_inserted(page: str) -> None:
    """The added checks still compile if a formatter has split an expression over several lines."""
    compile(program(page), page, "exec")


@pytest.mark.parametrize("page", PAGES)
def test_python_blocks_compile(page: str) -> None:
    for language, block in FENCE.findall(PAGES[page]):
        if language == "python":
            compile(block, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@pytest.mark.extended
@pytest.mark.parametrize(
    "page", ["docs/using/codecs.md", "docs/reference/values.md", "docs/internals/simulator.md"]
)
def test_snippets_that_need_no_cluster_run_as_printed(page: str) -> None:
    exec(compile(program(page), page, "exec"), {})


@pytest.mark.ray
def test_readme_snippets_run_as_printed_and_start_ray_themselves(tmp_path: Path) -> None:
    """The README snippets run in a fresh interpreter, where they start and stop Ray themselves."""
    source = tmp_path / "snippets.py"
    source.write_text(program("README.md"), "utf-8")
    home = tmp_path / "home"
    known = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    done = subprocess.run(
        [sys.executable, str(source)],
        env={**known, "PYTHONPATH": str(ROOT), "DYNAMO_RAY_HOME": str(home)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=140,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.ray
@pytest.mark.parametrize(
    "page", [f"docs/using/{x}.md" for x in ("datasets", "exact", "guide", "redis", "shared")]
)
def test_guide_snippets_run_as_printed(
    page: str, ray_here: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The snippets of the guides run on the shared Ray cluster, with a temporary home directory."""
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    known: dict[str, Any] = {"__name__": "__main__"}
    try:
        exec(compile(program(page), page, "exec"), known)
    except BaseException:
        known["cluster"].stop()  # otherwise it would keep running during later tests
        raise


def test_wrong_result_in_snippet_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    for promise, kept in (("2", True), ("3", False)):
        block = f"<!-- run -->\n```python\n1 + 1    # → {promise}\n```\n"
        monkeypatch.setitem(PAGES, "made-up.md", block)
        try:
            exec(program("made-up.md"), {})
        except AssertionError:
            assert not kept
        else:
            assert kept


# ---- cluster.yaml


def test_ray_launcher_accepts_cluster_file() -> None:
    """cluster.yaml passes Ray's own validation, including that of the local provider."""
    util = pytest.importorskip("ray.autoscaler._private.util")
    given = yaml.safe_load((ROOT / "cluster.yaml").read_text("utf-8"))
    prepared = util.prepare_config(given)
    util.validate_config(prepared)
    (node_type,) = prepared["available_node_types"].values()
    machines = len(given["provider"]["worker_ips"])
    assert node_type["min_workers"] == node_type["max_workers"] == machines >= 3


def test_cluster_file_has_required_settings() -> None:
    given = yaml.safe_load((ROOT / "cluster.yaml").read_text("utf-8"))
    assert given["docker"]["image"].startswith(f"rayproject/ray:{pinned_ray()}-py")
    head, workers = given["head_start_ray_commands"][-1], given["worker_start_ray_commands"][-1]
    for command in (head, workers):
        assert "RAY_AUTH_MODE=token" in command
        assert "RAY_gcs_rpc_server_reconnect_timeout_s=86400" in command
        assert "RAY_health_check_timeout_ms=600000" in command
    assert "RAY_grpc_client_keepalive_timeout_ms=3600000" in head, "needed for long outages"
    ping_ms, wait_ms = map(int, re.findall(r"keepalive_time(?:out)?_ms=(\d+)", workers))
    assert 0 < ping_ms < ping_ms + wait_ms <= 30_000, "workers must give up a lost head's address"
    assert "RAY_gcs_storage=rocksdb" in head and "--num-cpus=0" in head and "--labels" not in head
    assert "RAY_grpc_client_keepalive_time_ms=0" in head, "otherwise a ping fails after a minute"
    assert "RAY_enable_autoscaler_v2=0" in head, "otherwise Ray omits the last machine"
    (labels,) = re.findall(r'--labels="(.*)"', workers)
    assert [one.split("=")[0] for one in labels.split(",")] == [MACHINE, ZONE, "ray.io/market-type"]
    assert f"-v {DATA}:{DATA}" in given["docker"]["run_options"]
    # Mount folders only: Docker keeps showing the old content of a replaced file.
    files = [what for what in given["file_mounts"].values() if Path(what).suffix]
    assert not files and given["file_mounts"]["~/dynamo_ray"] == "dist"
    assert labels.count(f"$(cat {DATA}/") == 2, "labels must be read from the data disk"
    assert settings_of(head) >= {
        one for one in settings_of(workers) if not re.search("DRAIN|keepalive", one)
    }


def pinned_ray() -> str:
    """Return the Ray release that constraints.txt pins."""
    (found,) = re.findall(r"^ray==(.+)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    return str(found)


def settings_of(command: str) -> set[str]:
    """Return the RAY_* variable assignments in a shell command."""
    return set(re.findall(r"\bRAY_\w+=\S+", command))


# ---- deploy/kuberay/kuberay.yaml

KUBERAY = list(yaml.safe_load_all((ROOT / "deploy/kuberay/kuberay.yaml").read_text("utf-8")))
STORAGE = list(
    yaml.safe_load_all((ROOT / "deploy/kuberay/kuberay-storage.yaml").read_text("utf-8"))
)
RAY_CLUSTER = KUBERAY[-1]["spec"]
# A valid Kubernetes label name (IsQualifiedName), as KubeRay requires.
LABEL = re.compile(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?/[A-Za-z0-9]([-\w.]*[A-Za-z0-9])?")


def test_kuberay_manifest_uses_only_valid_kinds_and_fields() -> None:
    """The manifest uses only fields of KubeRay 1.7's RayCluster.

    The allowed fields are listed by hand, because the whole schema is 900 KB.
    """
    assert RAY_CLUSTER.keys() <= set(
        "rayVersion authOptions gcsFaultToleranceOptions enableInTreeAutoscaling upgradeStrategy"
        " headGroupSpec workerGroupSpecs".split()
    )
    assert RAY_CLUSTER["headGroupSpec"].keys() <= {"rayStartParams", "template", "labels"}
    for group in RAY_CLUSTER["workerGroupSpecs"]:
        assert group.keys() == set(
            "groupName replicas minReplicas maxReplicas labels rayStartParams template".split()
        )
        assert all(LABEL.fullmatch(name) for name in group["labels"])
    for spec in pods():
        assert spec["containers"][0].keys() <= set(
            "name image env resources ports livenessProbe readinessProbe volumeMounts"
            " securityContext".split()
        )


def pods() -> Iterator[Any]:
    """Yield the pod spec of the head, then that of each worker group."""
    for group in (RAY_CLUSTER["headGroupSpec"], *RAY_CLUSTER["workerGroupSpecs"]):
        yield group["template"]["spec"]


def test_kuberay_manifest_has_required_settings() -> None:
    head = RAY_CLUSTER["headGroupSpec"]
    assert RAY_CLUSTER["rayVersion"] == pinned_ray()
    assert (
        f"FROM rayproject/ray:{pinned_ray()}-py"
        in (ROOT / "deploy/kuberay/kuberay.yaml").read_text()
    )
    assert RAY_CLUSTER["gcsFaultToleranceOptions"]["backend"] == "rocksdb"
    assert RAY_CLUSTER["authOptions"]["mode"] == "token"
    assert RAY_CLUSTER["enableInTreeAutoscaling"] is False
    assert RAY_CLUSTER["upgradeStrategy"]["type"] == "None"
    assert head["rayStartParams"]["num-cpus"] == "0" and "labels" not in head
    groups = RAY_CLUSTER["workerGroupSpecs"]
    assert all(g["replicas"] == g["minReplicas"] == g["maxReplicas"] == 1 for g in groups)
    assert len({group["labels"][MACHINE] for group in groups}) == len(groups) >= 3
    assert len({group["labels"][ZONE] for group in groups}) == len(groups)
    claims = [spec["volumes"][0]["persistentVolumeClaim"]["claimName"] for spec in pods()]
    defined = [one["metadata"]["name"] for one in STORAGE if one["kind"] == "PersistentVolumeClaim"]
    assert sorted(claims) == sorted(defined), "each pod needs its own volume"
    for spec in pods():
        assert spec["containers"][0]["volumeMounts"][0]["mountPath"] == DATA


def test_kuberay_manifest_sets_the_same_ray_variables_as_cluster_yaml() -> None:
    given = yaml.safe_load((ROOT / "cluster.yaml").read_text("utf-8"))
    asked = settings_of(given["worker_start_ray_commands"][-1]) - {"RAY_AUTH_MODE=token"}
    names = {one.partition("=")[0] for one in asked}
    head = {
        x for x in settings_of(given["head_start_ray_commands"][-1]) if x.split("=")[0] in names
    }
    for at, spec in enumerate(pods()):
        env = {f"{one['name']}={one['value']}" for one in spec["containers"][0]["env"]}
        assert env >= (asked if at else head)


def test_deleting_the_kuberay_manifest_keeps_the_disks_and_the_token() -> None:
    assert [one["kind"] for one in KUBERAY] == ["PodDisruptionBudget", "RayCluster"]
    assert [one["kind"] for one in STORAGE] == ["Secret", *["PersistentVolumeClaim"] * 4]
    assert RAY_CLUSTER["authOptions"]["secretName"] == STORAGE[0]["metadata"]["name"]
    assert RAY_CLUSTER["gcsFaultToleranceOptions"]["storage"]["deletionPolicy"] == "Retain"


def test_kuberay_pods_and_the_sidecar_pass_pod_security_restricted() -> None:
    [block] = [x for _, x in FENCE.findall(PAGES["docs/reference/kuberay.md"]) if "*image" in x]
    sidecar = yaml.safe_load(block.replace("*image", "image"))
    for spec in pods():
        for container in spec["containers"] + spec.get("initContainers", []) + sidecar:
            context = spec["securityContext"] | container["securityContext"]
            assert context["runAsNonRoot"] and context["runAsUser"] > 0
            assert context["seccompProfile"] == {"type": "RuntimeDefault"}
            assert context["allowPrivilegeEscalation"] is False
            assert context["capabilities"] == {"drop": ["ALL"]}


def test_kuberay_manifest_lets_one_storage_pod_go_at_a_time_and_finish_its_drain() -> None:
    budget, groups = KUBERAY[-2]["spec"], RAY_CLUSTER["workerGroupSpecs"]
    assert budget["minAvailable"] == len(groups) - 1
    for pod in (group["template"] for group in groups):
        labels = pod["metadata"]["labels"] | {"ray.io/cluster": KUBERAY[-1]["metadata"]["name"]}
        assert budget["selector"]["matchLabels"] == labels
        env = {one["name"]: one["value"] for one in pod["spec"]["containers"][0]["env"]}
        drain_s = int(env["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"])
        assert 0 < drain_s < pod["spec"]["terminationGracePeriodSeconds"]
