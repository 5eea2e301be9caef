"""`.ci/run django`: fresh projects follow docs/clients/django.md, with Django 6 and with the backport.

Each has only the client and what the guide names, from the package index. It then also gets django-tasks-db, and runs
scenarios.py with the same worker.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from falconq_cluster.testing.node import empty, running_node
from tests.cluster.support.pages import DOCS
from tests.deploy.tools import ROOT, run, running, tool
from tests.interpreters import find
from tests.tutorial import FENCED, INSTALL_SECONDS, shell

GUIDE = (DOCS / "clients/django.md").read_text()
MORE_SETTINGS = """
from mysite.settings import *

INSTALLED_APPS += ["django_tasks_db"]
DATABASES = {"first": {**DATABASES["default"], "NAME": ":memory:"}, **DATABASES}
TASKS["retrying"] = {**TASKS["default"], "QUEUES": [], "OPTIONS": {"max_attempts": 2, "enqueue_on_commit": False}}
"""
PREPARED_MAIN = """
    sys.modules["prepared_by_manage"] = os  # PyMySQL stands in for MySQLdb like this.
    if "--live" in sys.argv:
        sys.argv.remove("--live")
        os.environ[f"LIVE_{os.getpid()}"] = "yes"
    try:
        sys.exit(main())
    finally:
        del sys.modules["prepared_by_manage"]
"""
RECEIVER = """
import sys

sys.modules["prepared_by_urls"] = sys  # Views connect receivers of signals when they are imported.
"""


@pytest.fixture(scope="module")
def url():
    with running_node() as node:
        yield node.url


@pytest.mark.parametrize(
    ("version", "packages", "module", "scenarios"),
    [
        (
            "3.12",
            ["django>=6"],
            "django.tasks",
            "comparison results_and_bad_input priorities_and_retries commits captured_callbacks",
        ),
        (
            None,
            ["django==5.2.*", "django-tasks"],
            "django_tasks",
            "comparison results_and_bad_input other_starts full_queue commits declared_topics",
        ),
    ],
    ids=("django", "backport"),
)
def test_a_fresh_project_runs_the_guide_and_agrees_with_django_tasks_db(
    url, tmp_path, version, packages, module, scenarios
):
    def install(*requirements):
        run(tool("uv"), "pip", "install", "--quiet", "--python", venv, *requirements, timeout=INSTALL_SECONDS)

    def adapted(text):
        return text.replace("from django.tasks import", f"from {module} import")

    empty(url)
    python = find(version) if version else sys.executable
    assert python, f"Django 6 needs Python {version}; install it or micromamba"
    run(tool("uv"), "venv", "--quiet", "--python", python, venv := tmp_path / "venv")
    install(ROOT / "clients/python", *packages)
    variables = {"PATH": f"{venv}/bin:/usr/bin:/bin", "HOME": os.environ["HOME"], "FALCONQ_URL": url}
    shell("django-admin startproject mysite", tmp_path, variables)
    project = tmp_path / "mysite"
    *files, program = FENCED.findall(GUIDE)
    for text in files:
        with (project / text.partition("\n")[0].removeprefix("# ")).open("a") as file:
            file.write(adapted(text))
    manage = project / "manage.py"
    manage.write_text(manage.read_text().replace("    main()", PREPARED_MAIN))
    with (project / "mysite/urls.py").open("a") as file:
        file.write(RECEIVER)
    (project / "program.py").write_text(program)
    command, shown = (GUIDE.partition(f"```{kind}\n")[2].partition("```")[0] for kind in ("sh", "text"))
    with running(["env", f"--chdir={project}", *command.split()], output=sys.stderr.fileno(), env=variables):
        assert shell('python manage.py shell -v 0 -c "$(cat program.py)"', project, variables) == shown

        install("django-tasks-db")
        (project / "more_settings.py").write_text(MORE_SETTINGS)
        for name in ("samples.py", "scenarios.py"):
            (project / name).write_text(adapted(Path(__file__).with_name(name).read_text()))
        shell(f"DJANGO_SETTINGS_MODULE=more_settings python scenarios.py {scenarios}", project, variables)
