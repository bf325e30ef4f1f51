"""Builds a site with search from the Markdown files, with Zensical. Run it with `make docs`.

The pages are written for a checkout: they link to source files and folders, and follow GitHub's
Markdown. So Zensical gets adapted copies, and a page for each file or folder that they link to.
"""

import os
import posixpath
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import yaml
from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

ROOT = Path(__file__).resolve().parents[1]
SETTINGS = Path(__file__).with_name("site.yaml")
CONTENTS = "docs/README.md"
PATTERNS = (
    "*.md",
    "docs/**/*.md",
    "benchmarks/*.md",
    "dynamo_ray/**/*.md",
    "examples/*.md",
    "specs/*.md",
)
PICTURES = ".svg", ".png", ".jpg", ".gif"
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
GITHUB = MarkdownIt("commonmark").enable("table")


class SiteError(Exception):
    """The site cannot be built, or would have a broken link."""


def pages_of(root: Path) -> list[Path]:
    return [page for pattern in PATTERNS for page in sorted(root.glob(pattern))]


def links_of(text: str) -> Iterator[str]:
    """Yield the target of each link and picture in a Markdown text."""
    for block in GITHUB.parse(text):
        for token in block.children or ():
            if target := token.attrs.get("href") or token.attrs.get("src"):
                yield str(target)


def for_zensical(text: str) -> str:
    """Rewrite GitHub's Markdown for Python-Markdown, which Zensical uses.

    That needs four spaces within a list item, a blank line before each block, and no backslash
    before a bar within a table's code.
    """
    lines, starts = text.split("\n"), set()
    for node in SyntaxTreeNode(GITHUB.parse(text)).walk(include_self=False):
        if not node.map:
            continue
        first, end = node.map
        if node.type == "list_item":
            padding = " " * (3 - len(node.info + node.markup))
            lines[first + 1 : end] = [line and padding + line for line in lines[first + 1 : end]]
            starts |= {child.map[0] for child in node.children[1:] if child.map}
            if len(node.children) > 1:
                starts.add(end)
        elif node.type == "tr":
            lines[first] = re.sub(r"`[^`]*`", lambda x: x[0].replace(r"\|", "|"), lines[first])
        elif node.level == 0:
            starts.add(first)
    return "\n".join(
        f"\n{line}" if at and at in starts and lines[at - 1] else line
        for at, line in enumerate(lines)
    )


class Copies:
    """Writes the pages of the checkout `root`, and all that they link to, into `folder`."""

    def __init__(self, root: Path, folder: Path) -> None:
        self.root, self.folder = root, folder
        self.places: dict[Path, Path] = {}
        self.problems: list[str] = []

    def add(self, source: Path) -> Path:
        """Copy a file or folder unless that has been done, and return the path of its copy."""
        if (source / "README.md").exists():
            source /= "README.md"
        if source in self.places:
            return self.places[source]
        name = source.relative_to(self.root).as_posix()
        place = self.folder / re.sub(r"(^|/)\.", r"\1dot-", name)  # Zensical skips hidden files
        if source.is_dir():
            place /= "index.md"
        elif source.suffix not in (".md", *PICTURES):
            place = place.with_name(f"{place.name}.md")
        self.places[source] = place
        place.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix in PICTURES:
            shutil.copyfile(source, place)
            return place
        if source.is_dir():
            text = f"{UNSEARCHED}# `{name}/`\n\n{self._linked(_listing(source), source, place)}"
        elif source.suffix == ".md":
            text = for_zensical(self._linked(source.read_text("utf-8"), source.parent, place))
        else:
            text = f"{UNSEARCHED}# `{name}`\n\n{_fenced(source)}"
        place.write_text(text, "utf-8")
        return place

    def _linked(self, text: str, base: Path, place: Path) -> str:
        """Return `text` with its links, which start from `base`, leading to the copies."""
        for link in dict.fromkeys(links_of(text)):
            parts = urlsplit(link)
            if parts.scheme or parts.netloc or not parts.path:
                continue
            target = (base / unquote(parts.path)).resolve()
            if not target.exists() or not target.is_relative_to(self.root):
                page = place.relative_to(self.folder)
                self.problems.append(f"{page} links to {link}, which the checkout lacks")
                continue
            path = os.path.relpath(self.add(target), place.parent)
            text = text.replace(f"]({link})", f"]({path}{link.removeprefix(parts.path)})")
        return text


def _listing(folder: Path) -> str:
    shown = (one for one in sorted(folder.iterdir()) if not one.name.startswith((".", "__pycache")))
    return "".join(
        f"- `{one.name}/`\n" if one.is_dir() else f"- [`{one.name}`]({one.name})\n"
        for one in shown
        if one.suffix != ".so"
    )


def _fenced(file: Path) -> str:
    code = file.read_text("utf-8", errors="replace")
    fence = max(re.findall("`{3,}", code), default="``") + "`"
    return f"{fence}{file.suffix[1:] or 'text'}\n{code.rstrip()}\n{fence}\n"


def navigation(root: Path) -> list[dict[str, Any]]:
    """Return a section for each row of the table of contents, and one for all other pages."""
    left = {page.relative_to(root).as_posix(): page for page in pages_of(root)}
    del left["README.md"]
    table = left.pop(CONTENTS).read_text("utf-8")
    sections: list[dict[str, Any]] = [{"Home": "README.md"}, {"Contents": CONTENTS}]
    for title, cell in re.findall(r"^\| (.+?) \| (.+) \|$", table, re.MULTILINE):
        links = [
            (text, posixpath.normpath(f"docs/{target}"))
            for text, target in re.findall(r"\[([^]]+)\]\(([^)#]+)", cell)
        ]
        if listed := [{_capital(text): path} for text, path in links if left.pop(path, None)]:
            sections.append({_capital(title): listed})
    return [*sections, {"More": list(left)}] if left else sections


def _capital(text: str) -> str:
    return text[0].upper() + text[1:]


class Html(HTMLParser):
    """The anchors of a built page, and its addresses with the tag of each."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors = {""}
        self.addresses: set[tuple[str, str]] = set()
        self.feed(file.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src"):
                self.addresses.add((tag, value))


def problems_of(site: Path) -> Iterator[str]:
    """Yield each broken link of a built site, and all that it would load from another host."""
    # The server decides under which address the page for errors appears.
    pages = {file: Html(file) for file in site.rglob("*.html") if file.name != "404.html"}
    for file, page in sorted(pages.items()):
        name = file.relative_to(site)
        for tag, address in sorted(page.addresses):
            parts = urlsplit(address)
            if parts.scheme or parts.netloc:
                if tag != "a" and parts.scheme != "data":
                    yield f"{name} loads {address} from another host"
                continue
            target = Path(os.path.normpath(file.parent / unquote(parts.path or file.name)))
            if target not in pages and not target.exists():
                yield f"{name} links to {address}, which the site lacks"
            elif target in pages and unquote(parts.fragment) not in pages[target].anchors:
                yield f"{name} links to {address}, but that page has no such heading"


def build(root: Path, folder: Path) -> Path:
    """Build the site of a checkout in `folder`, and return its path. Raises SiteError."""
    shutil.rmtree(folder, ignore_errors=True)
    copies = Copies(root.resolve(), folder / "pages")
    for page in pages_of(copies.root):
        copies.add(page)
    if copies.problems:
        raise SiteError("\n".join(copies.problems))
    settings = folder / "mkdocs.yml"
    nav = yaml.safe_dump({"nav": navigation(root)})
    settings.write_text(SETTINGS.read_text("utf-8") + nav, "utf-8")
    command = [sys.executable, "-m", "zensical", "build", "--strict", "-f", str(settings)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    if done.returncode:
        raise SiteError(re.sub(r"\x1b\[[\d;]*m", "", done.stdout + done.stderr))  # without colours
    if problems := "\n".join(problems_of(folder / "site")):
        raise SiteError(problems)
    return folder / "site"


if __name__ == "__main__":
    try:
        built = os.path.relpath(build(ROOT, ROOT / "build" / "docs"))
    except SiteError as error:
        sys.exit(f"The site was not built:\n{error}")
    print(f"The site is in {built}. Its search needs a server, such as this one:")
    print(f"    python3 -m http.server --bind 127.0.0.1 --directory {built}")
