"""Refuses two dense forms in new code: `python -m tools.plain_lines`. `make lint` and CI run it.

- A packed assignment, such as `count, name = 0, "a"`, hides which value goes where. A swap is allowed, as is any
  assignment in which one value reads another of the targets.
- A conditional expression inside `:=` hides a decision in a condition.

Code that the commit `BASELINE` already had is exempt, also if it has since been moved or indented.
"""

import ast
import io
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
BASELINE = "0ed22fd8"
PACKED = "Assign each of these values in a line of its own."
CONDITIONAL = "Assign this conditional expression in a statement before the condition."

type Finding = tuple[ast.Assign | ast.NamedExpr, str]


def dense_forms(source: str) -> Iterator[Finding]:
    """Yields each dense form in the source, with the advice for it."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Assign) and _is_packed(node):
            yield node, PACKED
        elif isinstance(node, ast.NamedExpr) and any(isinstance(part, ast.IfExp) for part in ast.walk(node.value)):
            yield node, CONDITIONAL


def _is_packed(assignment: ast.Assign) -> bool:
    targets = assignment.targets[0]
    values = assignment.value
    if not isinstance(targets, ast.Tuple) or not isinstance(values, ast.Tuple):
        return False
    names = [ast.unparse(target) for target in targets.elts]
    for own_name, value in zip(names, values.elts, strict=False):
        read = {ast.unparse(part) for part in ast.walk(value) if isinstance(part, ast.expr)}
        if read.intersection(names) - {own_name}:
            return False
    return True


def new_findings(root: Path, baseline: str) -> list[str]:
    """Returns a message for each dense form that the files changed since the baseline did not have then."""
    changed = _git(root, "diff", "--name-only", "--no-renames", "-z", baseline)
    untracked = _git(root, "ls-files", "--others", "--exclude-standard", "-z")
    paths = [path for path in (changed + untracked).decode().split("\0") if path.endswith(".py")]
    known = {ast.unparse(node) for source in _sources_at(root, baseline, paths) for node, _ in dense_forms(source)}
    return [
        f"{path}:{node.lineno}: {advice}"
        for path in paths
        if (root / path).exists()
        for node, advice in dense_forms((root / path).read_text())
        if ast.unparse(node) not in known
    ]


def _sources_at(root: Path, commit: str, paths: list[str]) -> Iterator[str]:
    wanted = set(paths)
    with tarfile.open(fileobj=io.BytesIO(_git(root, "archive", commit))) as archive:
        for member in archive:
            if member.name in wanted and (file := archive.extractfile(member)) is not None:
                yield file.read().decode()


def _git(root: Path, *arguments: str) -> bytes:
    words = ["git", *arguments]
    return subprocess.run(words, cwd=root, stdout=subprocess.PIPE, check=True).stdout  # noqa: S603  # nosec B603


if __name__ == "__main__":
    sys.exit("\n".join(new_findings(ROOT, BASELINE)) or None)
