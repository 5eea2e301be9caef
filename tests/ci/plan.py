"""Adds to the chosen stages the steps that install what they need."""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tests.ci.stages import Stage

NARROWING = ("ARGS", "LOCK", "LOWEST", "MAKEFLAGS", "MFLAGS", "MAKELEVEL", "PYTEST_ADDOPTS")
"""With one of these variables, a stage could pass although it ran only some of its tests."""


def steps_for(stages: Sequence[Stage]) -> list[Stage]:
    """Returns the steps of a run in their order. `make test` ends before any optional tool is installed."""
    packages = " ".join(sorted({name for stage in stages for name in stage.packages}))
    tools = " ".join(sorted({name for stage in stages for name in stage.tools}))
    first = [_setup("prerequisites", ".ci/install packages make git")]
    if packages:
        download = _setup("download", f".ci/install download {packages}", "prerequisites")
        first.append(replace(download, slots=0))
    first.append(_setup("environment", "make .venv/.installed", "prerequisites"))
    first += [replace(stage, after=("environment",)) for stage in stages if stage.is_plain]

    optional = []
    if packages:
        optional.append(_setup("packages", f".ci/install packages {packages}", "download", "test"))
    if any(stage.tests for stage in stages):
        optional.append(_setup("lowest-versions", "make .venv-lowest/.installed", "environment", "test"))
    if tools:
        optional.append(replace(_setup("tools", f".ci/install tools {tools}", "environment", "test"), is_plain=False))
    steps = first + optional
    for stage in (each for each in stages if not each.is_plain):
        # Some long checks measure times, so they begin only when no other step is left, not even in the background.
        earlier = [step.name for step in steps if not step.is_setup] if stage.is_long else stage.after
        steps.append(replace(stage, after=(*earlier, *_installers(stage))))
    return steps


def _setup(name: str, command: str, *after: str) -> Stage:
    return Stage(name=name, about="", command=command, after=after, is_plain=True, is_setup=True)


def _installers(stage: Stage) -> list[str]:
    needs = {"environment": True, "packages": stage.packages, "lowest-versions": stage.tests, "tools": stage.tools}
    return [name for name, is_needed in needs.items() if is_needed]


def environment_of(step: Stage, root: Path) -> dict[str, str]:
    """Returns the variables for a step that starts now."""
    # Without bytecode, each process would compile the same sources again.
    variables = {name: text for name, text in os.environ.items() if name not in (*NARROWING, "PYTHONDONTWRITEBYTECODE")}
    # Some tools behave differently when CI is set, so a run by hand sets it too.
    variables |= {"CI": "true", "PYTHONUNBUFFERED": "1"}
    path, tools = variables.get("PATH", os.defpath), root / ".venv-tools"
    if step.is_plain:
        variables.pop("FALCONQ_REQUIRE_ALL", None)
        return variables
    return variables | {
        "FALCONQ_REQUIRE_ALL": "1",
        "PYTHON": str((root / ".venv/bin/python").resolve()),
        # The tools come last, because their Python is for them alone.
        "PATH": f"{tools}/node:{path}:{tools}/bin",
    }
