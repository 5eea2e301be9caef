"""Finds the commands and the YAML of a guide, which are its indented blocks."""

import re
import textwrap

from tests.history import ROOT

BLOCK = re.compile(r"(?<=\n\n)(?:    .*\n)+")


def blocks(page: str, end: str | None = None) -> list[str]:
    """Returns the page's blocks in their order, up to this text."""
    text = (ROOT / "docs" / page).read_text()
    return [textwrap.dedent(found) for found in BLOCK.findall(text[: text.index(end)] if end else text)]


def block(page: str, *words: str) -> str:
    """Returns the only block of the page that has all of these words."""
    found = [each for each in blocks(page) if all(word in each for word in words)]
    assert len(found) == 1, f"{page} has {len(found)} blocks with {words}"
    return found[0]
