"""Writes the parts of the manual that come from the source. Run it with `make reference`.

A page marks each such part with a comment that names it, and ends it with another. The text around them is written by
hand.

The largest parts are not committed. In their place, a page has a few sentences for the readers of the repository,
which `site_text` replaces when the site is built.
"""

import re
from collections.abc import Callable
from functools import cache
from pathlib import Path

from deploy.prometheus import copy_alerts
from tools.site import client_reference, tables, typescript_reference

DOCS = Path(__file__).resolve().parents[2] / "docs"
PART = re.compile(r"^<!-- generated: ([^\n]+) -->\n.*?^<!-- end -->\n", re.MULTILINE | re.DOTALL)
SITE_PART = re.compile(r"^<!-- on the site -->\n.*?^<!-- end -->\n", re.MULTILINE | re.DOTALL)
SITE_PARTS: dict[Path, Callable[[], str | None]] = {
    DOCS / "reference/python-client.md": client_reference.page,
    DOCS / "reference/typescript-client.md": typescript_reference.installed_page,
    DOCS / "reference/http.md": tables.routes,
    DOCS / "reference/metrics.md": tables.metrics,
    DOCS / "operate/alerts.md": copy_alerts.sections,
}
"""What writes the part that a page has only on the site. None means that a tool is missing, and keeps the page."""


def pages() -> dict[Path, str]:
    """Returns the text that each page with generated parts should have."""
    parts = {
        "reference/configuration.md": tables.settings() | {"limits": tables.fixed_limits()},
        "reference/errors.md": {"errors": tables.errors()},
        "reference/http.md": {"original routes": tables.original_routes()},
    }
    return {DOCS / name: with_parts((DOCS / name).read_text(), texts) for name, texts in parts.items()}


def site_text(path: Path) -> str:
    """Returns any page as the site has it. Raises: ValueError if it should mark a place for its part, and does not."""
    text = path.read_text()
    part = _site_part(path.resolve())
    if part is None:
        return text
    before, after = SITE_PART.split(text)
    return before + part + after


@cache
def _site_part(path: Path) -> str | None:
    return SITE_PARTS[path]() if path in SITE_PARTS else None


def with_parts(page: str, parts: dict[str, str]) -> str:
    """Returns the page with these parts. Raises: ValueError unless it marks a place for each, and no other."""
    if unmatched := set(PART.findall(page)) ^ parts.keys():
        raise ValueError(f"{page.splitlines()[0]}: only the page or only the source has the parts {sorted(unmatched)}.")
    return PART.sub(lambda found: f"<!-- generated: {found[1]} -->\n\n{parts[found[1]]}\n<!-- end -->\n", page)


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
