"""The stage `newest`: the product works alone with the newest versions that pyproject.toml allows.

A user who installs it with pip gets those, while the lock file and the tools for tests hold some back.
"""

from pathlib import Path

from tests.first_run import check_help, follow_readme, home, make_run  # noqa: F401 (a fixture)


def test_the_readme_and_all_help_work_with_the_newest_versions(home: Path) -> None:  # noqa: F811
    with make_run(home, "LOCK=/dev/null") as (_, port):
        follow_readme(home, port)
    check_help(home)
