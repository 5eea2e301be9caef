"""Records the surface of a release, which all later releases must keep.

python -m tests.surface.record COMMIT

This replaces the previous record, so tests/unit/test_surface.py must have passed on that commit.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.history import export

HERE = Path(__file__).parent
RECORD = HERE / "released.json"
DEPTH = 4


def main(commit: str) -> None:
    with TemporaryDirectory() as directory:
        tree = export(commit, Path(directory))
        described = subprocess.run(
            [sys.executable, str(HERE / "describe.py")],
            cwd=tree,
            env=os.environ | {"PYTHONPATH": str(tree)},
            stdout=subprocess.PIPE,
            check=True,
        )
    surface = json.loads(described.stdout)
    surface["python"] = {name: _own(names) for name, names in surface["python"].items()}
    RECORD.write_text(_text(surface) + "\n")


def _text(value: Any, depth: int = 0) -> str:
    """Returns JSON with one line for each operation, schema, flag or Python name."""
    if depth == DEPTH or not isinstance(value, dict) or not any(isinstance(each, dict) for each in value.values()):
        return json.dumps(value, separators=(",", ":"))
    lines = (f"{' ' * depth} {json.dumps(name)}: {_text(each, depth + 1)}" for name, each in value.items())
    return "{\n" + ",\n".join(lines) + f"\n{' ' * depth}}}"


def _own(names: dict[str, Any]) -> dict[str, Any]:
    """Leaves out what is only imported or inherited from a library."""
    return {
        name: thing | ({"members": _own(thing["members"])} if "members" in thing else {})
        for name, thing in names.items()
        if thing.pop("own")
    }


if __name__ == "__main__":
    main(sys.argv[1])
