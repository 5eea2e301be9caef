"""Sections of docs/fuzz.md, each written by the run that it tells of."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "fuzz.md"


def commit() -> str:
    """What is checked out."""
    found = subprocess.run(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, capture_output=True, check=True)
    return found.stdout.decode().strip()


def put(heading: str, text: str) -> None:
    """Replaces what stands under this heading."""
    head = f"## {heading}\n"
    before, found, after = PAGE.read_text().partition(head)
    assert found, f"{PAGE} has no section '{heading}'"
    following = re.search(r"^## ", after, re.MULTILINE)
    rest = "" if following is None else "\n" + after[following.start() :]
    PAGE.write_text(f"{before}{head}\n{text.strip()}\n{rest}")
