"""The site from docs/: its generated references, its navigation, its links and the weights of its search.

Rules: docs/README.md is the index, and its lists are the navigation. A link that leaves docs/ leads to a page with
that file, so that the same links work on a code host and on the site.
"""

import posixpath
import re
from pathlib import Path
from typing import TYPE_CHECKING

from mkdocs.structure.files import File, Files, InclusionLevel

from tools.site.generate import site_text

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig
    from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[2]
DOCS, INDEX = "docs/", "README.md"
OTHERS = "repository/"
"""Where the site has the pages that are made of files outside docs/."""
PROGRAM = "---\nsearch: {{exclude: true}}\n---\n\n# {name}\n\n`{path}`\n\n~~~{kind}\n{text}~~~\n"
SEARCH_BOOSTS = {"start": 3.0, "guides": 2.0, "operate": 2.0, "clients": 1.0, "reference": 0.3, "internals": 0.3}
"""A word such as "retry" should find its guide before the many entries of the reference that are named after it."""
LINK = re.compile(r"\[([^\]]+)\]\((?!https?:|#)([^)#]+)(#[^)]*)?\)")


def on_config(config: MkDocsConfig) -> None:
    config.nav = [{"Contents": INDEX}, *entries_of((ROOT / DOCS / INDEX).read_text(), "##")]


def entries_of(section: str, heading: str) -> list[dict[str, object]]:
    """Returns the pages that a section of the index lists, and then its subsections, whose headings begin like this."""
    own, *parts = re.split(f"^{heading} (.+)$", section, flags=re.MULTILINE)
    listed = LINK.findall("\n".join(line for line in own.splitlines() if line.startswith("- ")))
    return [
        *({title: place_of(path_of(target, DOCS + INDEX))} for title, target, _ in listed),
        *({title: entries_of(text, f"{heading}#")} for title, text in zip(parts[::2], parts[1::2], strict=True)),
    ]


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Adds a page for each file outside docs/ that a page links to."""
    waiting = [DOCS + page.src_uri for page in files.documentation_pages()]
    seen = set(waiting)
    while waiting:
        source = waiting.pop()
        text = site_text(ROOT / source)
        if not source.startswith(DOCS):
            page = (
                text
                if source.endswith(".md")
                else PROGRAM.format(name=Path(source).name, path=source, kind=Path(source).suffix[1:], text=text)
            )
            files.append(File.generated(config, place_of(source), content=page, inclusion=InclusionLevel.NOT_IN_NAV))
        if source.endswith(".md"):
            linked = {path_of(target, source) for _, target, _ in LINK.findall(text)} - seen
            new = {path for path in linked if not path.startswith(DOCS) and (ROOT / path).is_file()}
            seen |= new
            waiting += new


def on_page_read_source(page: Page, **_: object) -> str | None:
    """Gives a page the part that is not committed. None lets MkDocs read a page that is made of another file."""
    return None if page.file.src_uri.startswith(OTHERS) else site_text(ROOT / DOCS / page.file.src_uri)


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Weighs the page for the search, and lets its links lead to where the site has their targets."""
    place = page.file.src_uri
    # The index and the old addresses are in no part, and only link to other pages.
    part = place.partition("/")[0]
    page.meta.setdefault("search", {"boost": SEARCH_BOOSTS.get(part, 0.3)} if "/" in place else {"exclude": True})
    source = place.removeprefix(OTHERS) if place.startswith(OTHERS) else DOCS + place
    if not (ROOT / source).exists():  # It shows a program, which has no links.
        return markdown

    def moved(link: re.Match[str]) -> str:
        title, target, anchor = link.groups("")
        path = path_of(target, source)
        if (ROOT / path).is_dir():
            return title  # The site has no page for a folder.
        wanted = place_of(path)
        return f"[{title}]({posixpath.relpath(wanted, posixpath.dirname(place) or '.')}{anchor})"

    return LINK.sub(moved, markdown)


def path_of(target: str, source: str) -> str:
    """The path in the repository of what the file `source` links to."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(source), target))


def place_of(path: str) -> str:
    """Where the site has a file of the repository."""
    if path.startswith(DOCS):
        return path.removeprefix(DOCS)
    return OTHERS + (path if path.endswith(".md") else f"{path}.md")
