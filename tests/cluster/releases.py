"""Two releases of this source: as it is, and the next one, which can store notes on topics.

What lives here: what the next release adds, its wheel and the wheel of this one, each installed into a directory.
Rules: the next release is a copy with text added to the ends of its modules, so that it goes on as they change; what it
adds is from the next cluster version on, as `machine/versions.py` asks for.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from falconq_cluster import __version__
from falconq_cluster.machine.versions import LATEST_VERSION

ROOT = Path(__file__).parents[2]
PACKAGE = "falconq_cluster"
BUILT_FROM = ("pyproject.toml", "README.md", "LICENSE")
BUILD_SECONDS = 120.0
NEXT_RELEASE = "99.0.0"
NOTE_KEY = b"\x7f"
"""Prefix of the stored notes."""

ADDED = {
    "machine/commands/topics.py": """
from typing import ClassVar
from falconq_cluster.machine.versions import LATEST_VERSION

class SetNote(Operation, frozen=True, tag=2000):
    since: ClassVar[int] = LATEST_VERSION
    not_after_ms: int
    topic: str
    note: str

    def size_bytes(self) -> int:
        return len(self.topic) + len(self.note) + 160

    def keys_written(self, partitions: int) -> KeysWritten:
        return KeysWritten(1)

TopicOperation = TopicOperation | SetNote
""",
    "machine/format/rows.py": """
class NoteRow(Row, frozen=True):
    note: str
""",
    "machine/machine.py": f"""
from falconq_cluster.machine.commands.topics import SetNote
from falconq_cluster.machine.format.rows import NoteRow

_apply_others = _apply_operation

def _apply_operation(tx: Transaction, operation: AnyOperation) -> Result:
    if not isinstance(operation, SetNote):
        return _apply_others(tx, operation)
    tx.put({NOTE_KEY!r} + operation.topic.encode(), NoteRow(operation.note))
    return Done()
""",
    "broker/broker.py": """
from falconq_cluster.machine.commands.topics import SetNote

async def _set_note(self: Broker, topic: str, note: str, deadline_ms: int) -> int:
    outcome = await self.outcome(SetNote(NO_DEADLINE, topic, note), deadline_ms)
    accepted(outcome, Done)
    return outcome.index

Broker.set_note = _set_note
""",
    "gateway/routes/topics.py": """
from dataclasses import replace
from functools import partial

async def _put_note(self: TopicRoutes, call: Call) -> Answer:
    note = (await call.body()).decode()
    return Answer(b"{}", index=await self._service.set_note(call.topic, note, call.deadline_ms))

_other_routes = TopicRoutes.routes
TopicRoutes.routes = lambda self: [
    *_other_routes(self),
    Route(("PUT",), "/v1/topics/{topic}/note", partial(_put_note, self), replace(PURGE, id="putNote")),
]
""",
}
"""Module -> what the next release has at its end."""


@dataclass(frozen=True, slots=True)
class Release:
    """An installed release."""

    name: str
    reads_version: int
    """The latest cluster version that it reads."""
    directory: Path

    @property
    def environment(self) -> dict[str, str]:
        """Of a process that runs it: this source, which tests are started beside, stays out of its path."""
        return {"PYTHONPATH": str(self.directory), "PYTHONSAFEPATH": "1"}


def this_release(directory: Path) -> Release:
    """This source, built and installed below the directory."""
    return Release(__version__, LATEST_VERSION, _installed(ROOT, directory / "this"))


def next_release(directory: Path) -> Release:
    """The same with what is added."""
    later = directory / "source"
    shutil.copytree(ROOT / PACKAGE, later / PACKAGE, ignore=shutil.ignore_patterns("__pycache__"))
    for name in BUILT_FROM:
        shutil.copy(ROOT / name, later)
    for name, text in ADDED.items():
        with (later / PACKAGE / name).open("a") as module:
            module.write(text)
    _replace(later / PACKAGE / "__init__.py", rf'"{re.escape(__version__)}"', f'"{NEXT_RELEASE}"')
    _replace(
        later / PACKAGE / "machine/versions.py",
        rf"^LATEST_VERSION = {LATEST_VERSION}$",
        f"LATEST_VERSION = {LATEST_VERSION + 1}",
    )
    return Release(NEXT_RELEASE, LATEST_VERSION + 1, _installed(later, directory / "next"))


def _replace(path: Path, pattern: str, text: str) -> None:
    changed, count = re.subn(pattern, text, path.read_text(), flags=re.MULTILINE)
    assert count == 1, f"{path} has {count} times {pattern}"
    path.write_text(changed)


def _installed(source: Path, directory: Path) -> Path:
    """The directory, with the wheel of the source installed in it; what it depends on is the tests'."""
    wheels = directory / "wheels"
    _run(source, "hatchling", "build", "--target", "wheel", "--directory", str(wheels))
    (wheel,) = wheels.glob("*.whl")
    installed = directory / "installed"
    _run(directory, "pip", "install", "--no-deps", "--no-index", "--no-compile", "--target", str(installed), str(wheel))
    return installed


def _run(where: Path, *module: str) -> None:
    environment = {**os.environ, "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    done = subprocess.run(
        [sys.executable, "-m", *module],
        cwd=where,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=BUILD_SECONDS,
    )
    assert done.returncode == 0, f"{' '.join(module)}:\n{done.stdout}{done.stderr}"
