"""The programs behind `make release-check` and `make test LOWEST=1`."""

import sys
from pathlib import Path

import pytest
from packaging.version import Version

from tests import lowest, release_check


def test_the_release_check_goes_on_after_a_failure_and_reports_it(capsys):
    assert not release_check.run_all([[sys.executable, "-c", f"exit({code})"] for code in (1, 0)])
    failed, passed, total = capsys.readouterr().out.splitlines()[-3:]
    assert (failed.split()[0], passed.split()[0], total) == ("FAILED", "passed", "1 of 2 checks failed.")


def test_the_release_check_begins_with_every_stage_of_ci_regardless_of_the_records(monkeypatch):
    commands = []
    monkeypatch.setattr(sys, "argv", ["release_check"])
    monkeypatch.setattr(release_check, "run_all", commands.extend)
    with pytest.raises(SystemExit):
        release_check.main()
    assert commands[0] == [".ci/run", "--all", "--keep-going"]
    assert len(commands) == 1 + len(release_check.checks(1))


def test_each_long_check_is_a_target():
    makefile = (release_check.ROOT / "Makefile").read_text()
    assert [name for name in release_check.checks(1) if f"\n{name}: " not in makefile] == []


def test_each_dependency_of_the_product_has_a_lower_bound():
    assert {"aiohttp", "pydantic", "opentelemetry-sdk", "celery"} <= lowest.lowest_versions().keys()


def test_a_version_other_than_the_lowest_is_noticed():
    wanted = {"pysyncobj": Version("0.3.17"), "aiohttp": Version("1"), "absent": Version("1")}
    assert [line.split()[0] for line in lowest.differences(wanted, Path(sys.executable))] == ["aiohttp", "absent"]
