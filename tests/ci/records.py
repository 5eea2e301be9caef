"""Remembers with which content of its paths a stage has passed.

A *fingerprint* has a hash for each of a stage's paths. It comes from the files in the working tree, so it needs no
history, survives a rebase, and sees uncommitted changes. A pass leaves its fingerprint in `.ci/passed`. A plain run
leaves the stage out while that *record* matches, so it is a cache and no proof.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path

from tests.ci.stages import Stage, covers, stage_of

DEFINITION = "its definition"
WHOLE = "everything"
"""This line hashes all others, so that Git can't merge two records into one of a pass that never happened."""


class Records:
    """The passes of the stages in one working tree."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.recorded = root / ".ci/passed"

    def fingerprint(self, stage: Stage) -> str | None:
        """Returns None if the stage has no paths, or if Git can't list the files."""
        if not stage.paths or (files := self.files()) is None:
            return None
        contents = {DEFINITION: [repr((stage.command, stage.packages, stage.tools)).encode()]}
        for path in (*stage.paths, *(f"Makefile:{name}" for name in targets_of(stage))):
            contents[path] = self.content(path, files)
        for path in stage.tests:
            own = [file for file in files if covers(path, file) and stage_of(file) == stage.name]
            contents[path] = self.content(path, own)
        lines = "".join(f"{_hash(parts)} {name}\n" for name, parts in sorted(contents.items()))
        return f"{_hash([lines.encode()])} {WHOLE}\n{lines}"

    def files(self) -> list[str] | None:
        """Returns all files that Git does not ignore, whether or not they are committed."""
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        try:
            listed = subprocess.run(command, cwd=self.root, capture_output=True, check=True).stdout
        except (OSError, subprocess.CalledProcessError):
            return None
        return sorted({name for name in os.fsdecode(listed).split("\0") if (self.root / name).is_file()})

    def content(self, path: str, files: list[str]) -> list[bytes]:
        """Returns what a path stands for: a rule of the Makefile, or each file's name, executable bit and bytes."""
        makefile, _, target = path.partition(":")
        if target:
            return re.findall(rf"^{target}:.*\n(?:\t.*\n)*".encode(), (self.root / makefile).read_bytes(), re.MULTILINE)
        found = [(name, self.root / name) for name in files if covers(path, name)]
        return [
            b"%b\0%d\0%b" % (os.fsencode(name), file.stat().st_mode & 0o100, file.read_bytes()) for name, file in found
        ]

    def why_needed(self, stage: Stage) -> str:
        """Returns why a plain run includes this stage with paths, or an empty string if it may be left out."""
        if (now := self.fingerprint(stage)) is None:
            return "Git can't list the files"
        if (recorded := _read(self.recorded / stage.name)) is None:
            return "it has no recorded pass"
        if now == recorded:
            return ""
        changed = [line.partition(" ")[2] for line in now.splitlines()[1:] if line not in recorded.splitlines()]
        return f"something has changed in {', '.join(changed or [DEFINITION])}"

    def update(self, stage: Stage, fingerprint: str | None) -> bool:
        """Records a pass with this fingerprint, or deletes the record for None. Returns whether that was a change."""
        file = self.recorded / stage.name
        if _read(file) == fingerprint:
            return False
        if fingerprint is None:
            file.unlink()
        else:
            self.recorded.mkdir(parents=True, exist_ok=True)
            file.write_text(fingerprint)
        return True


def targets_of(stage: Stage) -> list[str]:
    return re.findall(r"\bmake ([a-z-]+)", stage.command)


def _hash(parts: list[bytes]) -> str:
    return hashlib.sha256(b"".join(hashlib.sha256(part).digest() for part in parts)).hexdigest()[:20]


def _read(file: Path) -> str | None:
    with suppress(FileNotFoundError):
        return file.read_text()
    return None
