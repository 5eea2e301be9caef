"""`.ci/run django`: fresh projects follow docs/clients/django.md, with Django 6 and with the backport.

Each has only the client and what the guide names, from the package index. It then also gets django-tasks-db, and runs
scenarios.py with the same worker. Further projects have an outbox in PostgreSQL, and run with_outbox.py.
"""

import os
import sys
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from falconq_cluster.client import Client
from falconq_cluster.testing.node import empty, running_node
from tests.clients.workers.link import link, of_proxy
from tests.cluster.support.pages import DOCS
from tests.cluster.support.postgres import database_url, postgres
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import wait_for
from tests.deploy.tools import ROOT, run, running, tool
from tests.interpreters import find
from tests.tutorial import FENCED, INSTALL_SECONDS, shell

GUIDE = (DOCS / "clients/django.md").read_text()
SETTINGS, TASKS, PROGRAM, OUTBOX_SETTINGS = FENCED.findall(GUIDE)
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
POSTGRES_SETTINGS = """
DATABASES["other"] = DATABASES["default"]
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql", HOST="127.0.0.1", PORT={port}, NAME="postgres", USER="postgres"
)
"""
RECEIVER = """
import sys

sys.modules["prepared_by_urls"] = sys  # Views connect receivers of signals when they are imported.
"""


@pytest.fixture(scope="module")
def url():
    with running_node() as node:
        yield node.url


def install(folder, *requirements):
    run(tool("uv"), "pip", "install", "--quiet", "--python", folder / "venv", *requirements, timeout=INSTALL_SECONDS)


def adapted(text, module):
    return text.replace("from django.tasks import", f"from {module} import")


def append(project, text):
    """Adds a block of the guide to the file that its first line names."""
    with (project / text.partition("\n")[0].removeprefix("# ")).open("a") as file:
        file.write(text)


def start_project(url, folder, version, requirements, module):
    """Returns a new project with the guide's settings and task, and the variables of its shell."""
    empty(url)
    python = find(version) if version else sys.executable
    assert python, f"this project needs Python {version}; install it or micromamba"
    run(tool("uv"), "venv", "--quiet", "--python", python, folder / "venv")
    install(folder, *requirements)
    variables = {"PATH": f"{folder}/venv/bin:/usr/bin:/bin", "HOME": os.environ["HOME"], "FALCONQ_URL": url}
    shell("django-admin startproject mysite", folder, variables)
    for text in (SETTINGS, TASKS):
        append(folder / "mysite", adapted(text, module))
    return folder / "mysite", variables


@pytest.mark.parametrize(
    ("version", "packages", "module", "scenarios"),
    [
        (
            "3.15",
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
    project, variables = start_project(url, tmp_path, version, [ROOT / "clients/python", *packages], module)
    manage = project / "manage.py"
    manage.write_text(manage.read_text().replace("    main()", PREPARED_MAIN))
    with (project / "mysite/urls.py").open("a") as file:
        file.write(RECEIVER)
    (project / "program.py").write_text(PROGRAM)
    command, shown = (GUIDE.partition(f"```{kind}\n")[2].partition("```")[0] for kind in ("sh", "text"))
    with running(["env", f"--chdir={project}", *command.split()], output=sys.stderr.fileno(), env=variables):
        assert shell('python manage.py shell -v 0 -c "$(cat program.py)"', project, variables) == shown

        install(tmp_path, "django-tasks-db")
        (project / "more_settings.py").write_text(MORE_SETTINGS)
        for name in ("samples.py", "scenarios.py"):
            (project / name).write_text(adapted(Path(__file__).with_name(name).read_text(), module))
        shell(f"DJANGO_SETTINGS_MODULE=more_settings python scenarios.py {scenarios}", project, variables)


@pytest.mark.parametrize(
    ("version", "packages", "module"),
    [("3.15", ["django>=6"], "django.tasks"), (None, ["django==5.2.*", "django-tasks"], "django_tasks")],
    ids=("django", "backport"),
)
def test_with_an_outbox_a_committed_task_outlasts_an_outage_and_its_process(url, tmp_path, version, packages, module):
    project, variables = start_project(url, tmp_path, version, [f"{ROOT}/clients/python[outbox]", *packages], module)
    assert "falconq" not in shell("python manage.py showmigrations", project, variables)
    scenarios = Path(__file__).with_name("with_outbox.py")
    (project / scenarios.name).write_text(adapted(scenarios.read_text(), module))
    with postgres() as port:
        append(project, OUTBOX_SETTINGS + POSTGRES_SETTINGS.format(port=port))
        variables |= {"DJANGO_SETTINGS_MODULE": "mysite.settings", "DATABASE_URL": database_url(port)}
        for words in ("", "--database other", "falconq_outbox zero", "", "--check"):
            shell(f"python manage.py migrate {words}", project, variables)
        nowhere = {"FALCONQ_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
        shell("python with_outbox.py enqueue_during_an_outage", project, variables | nowhere)
        with link(urlsplit(url).port) as proxy:
            proxy.refusal = of_proxy(404)
            shell("python with_outbox.py enqueue_without_a_route", project, variables | {"FALCONQ_URL": proxy.url})
        start = partial(running, output=sys.stderr.fileno(), env=variables)
        with start(["env", f"--chdir={project}", "python", "manage.py", "falconq_worker"]), Client(url) as client:
            wait_for("the worker has created its topic", client.topics)
            with start(["env", "falconq", "outbox"]):
                shell("python with_outbox.py results_after_the_outage", project, variables)
        with start(["env", "falconq", "outbox"]), Client(url) as client:
            client.delete_topic("django.default")
            shell("python with_outbox.py enqueue_for_a_missing_topic", project, variables | nowhere)
            wait_for("the relay has created the topic", lambda: "django.default" in [t.name for t in client.topics()])
            assert client.topic("django.default").settings["workQueue"]
