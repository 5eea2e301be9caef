"""New code has no packed assignment, and no conditional expression inside `:=`."""

import subprocess

import pytest

from tools.plain_lines import BASELINE, CONDITIONAL, PACKED, ROOT, dense_forms, new_findings


@pytest.mark.parametrize(
    ("source", "wanted"),
    [
        ("count, name = 0, 'a'", [PACKED]),
        ("self.low, self.high = low, self.high + 1", [PACKED]),
        ("first, second = second, first", []),
        ("taken, self.held = self.held, None", []),
        ("first, second = pair", []),
        ("pair = first, second", []),
        ("if found := look() if is_open else None: pass", [CONDITIONAL]),
        ("if found := look(1 if is_open else 2): pass", [CONDITIONAL]),
        ("if found := look(): pass", []),
    ],
)
def test_only_dense_forms_are_found(source, wanted):
    assert [advice for _, advice in dense_forms(source)] == wanted


@pytest.mark.needs("git")
def test_old_code_may_move_but_not_change(tmp_path):
    def git(*words):
        subprocess.run(["git", "-c", "user.name=t", "-c", "user.email=t@example.org", *words], cwd=tmp_path, check=True)

    (tmp_path / "old.py").write_text("a, b = 1, 2\nc, d = 3, 4\n")
    git("init")
    git("add", ".")
    git("commit", "-m", "Begin")
    (tmp_path / "old.py").unlink()
    (tmp_path / "new.py").write_text("if True:\n    a, b = 1, 2\nc, d = 3, 5\n")
    assert new_findings(tmp_path, "HEAD") == [f"new.py:3: {PACKED}"]


@pytest.mark.needs("git")
def test_the_new_code_of_this_checkout_is_plain():
    assert new_findings(ROOT, BASELINE) == []
