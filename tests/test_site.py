"""Builds the site of `make docs`, so that a broken link fails CI."""

import json
import re
from html import unescape
from pathlib import Path

import pytest

from docs.generate_site import GITHUB, SiteError, build, navigation, pages_of
from tests.support.manual import PAGES, ROOT

pytestmark = pytest.mark.extended

README = "# Home\n\n## The manual\n"
CONTENTS = """\
# The manual

| to | read |
|---|---|
| start | [the guide](guide.md#guide), [again](guide.md) |
| look up | [this page](#the-manual), [changelog](../CHANGELOG.md) |
"""


def checkout(folder: Path, guide: str) -> Path:
    files = {
        "README.md": README,
        "CHANGELOG.md": "# Changelog\n",
        "docs/README.md": CONTENTS,
        "docs/guide.md": f"# Guide\n\n{guide}\n",
        "docs/new.md": "# New\n",
        "examples/one.py": 'print("```")\n',
        ".ci/run": "exit 7\n",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def article(file: Path) -> str:
    return file.read_text("utf-8").split("<article")[1].partition(">")[2].split("</article>")[0]


def outline(html: str) -> list[str]:
    """Return the words of a page, and the tags that give it its structure."""
    html = re.sub(r'<!--.*?-->|<a class="headerlink".*?</a>', "", html, flags=re.DOTALL)
    html = re.sub(r"<(/?(?:h\d|li|pre|tr|td|em|strong))\b[^>]*>", r" [\1] ", html)
    return unescape(re.sub(r"<[^>]*>", "", re.sub(r"</?(p|th)\b[^>]*>", " ", html))).split()


def test_site_has_every_page_as_github_shows_it_and_no_broken_link(tmp_path: Path) -> None:
    site = build(ROOT, tmp_path / "built")
    index = json.loads((site / "search.json").read_text("utf-8"))["items"]
    searched = {item["location"].partition("#")[0] for item in index}
    names = [page.relative_to(ROOT).as_posix() for page in pages_of(ROOT)]
    assert PAGES.keys() <= set(names)
    for name in names:
        built = name.replace("README.md", "index.md").removesuffix(".md") + ".html"
        assert built in searched
        expected = outline(GITHUB.render((ROOT / name).read_text("utf-8")))
        assert outline(article(site / built)) == expected, name


def test_links_lead_to_the_readme_to_source_files_and_to_folders(tmp_path: Path) -> None:
    links = "[a](../README.md#the-manual) [b](../examples) [c](../.ci/run)"
    site = build(checkout(tmp_path / "checkout", links), tmp_path / "built")
    found = re.findall(r'<a href="(.+?)">\w<', article(site / "docs/guide.html"))
    assert found == ["../index.html#the-manual", "../examples/index.html", "../dot-ci/run.html"]
    assert 'href="one.py.html"' in article(site / "examples/index.html")
    assert 'print("```")' in outline(article(site / "examples/one.py.html"))
    assert "exit 7" in article(site / "dot-ci/run.html")


def test_navigation_follows_the_table_of_contents_and_leaves_out_no_page(tmp_path: Path) -> None:
    assert navigation(checkout(tmp_path, "")) == [
        {"Home": "README.md"},
        {"Contents": "docs/README.md"},
        {"Start": [{"The guide": "docs/guide.md"}]},
        {"Look up": [{"Changelog": "CHANGELOG.md"}]},
        {"More": ["docs/new.md"]},
    ]


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[page](gone.md)", "gone.md"),
        ("[source](../examples/gone.py)", "gone.py"),
        ("![picture](gone.svg)", "gone.svg"),
        ("[outside](../..)", r"\.\./\.\."),
        ("[heading](../README.md#gone)", "gone"),
        ('<img src="gone.png">', "gone.png"),
        ("![picture](https://example.invalid/far.png)", "far.png from another host"),
    ],
)
def test_broken_link_fails_the_build(tmp_path: Path, text: str, named: str) -> None:
    with pytest.raises(SiteError, match=named):
        build(checkout(tmp_path / "checkout", text), tmp_path / "built")
