"""`.ci/run tutorial`: the guides work with the built wheel, in the folder and with the packages that each one names.

They are installed from the package index, which `make test-all` does not need.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from falconq_cluster.testing.node import running_node
from tests.cluster.support.pages import put_program
from tests.cluster.support.processes import LIKE_MACOS, free_ports
from tests.cluster.support.waiting import wait_for
from tests.deploy.tools import ROOT, built, run, running, tool
from tests.plain_http import call
from tools.site.generate import site_text

INSTALL_SECONDS = 600
FENCED = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
INDENTED = re.compile(r"(?<=\n\n) {4}\S.*\n(?:(?: {4}.*)?\n)*")
TUTORIAL = (ROOT / "docs/start/tutorial.md").read_text()


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    return built(tmp_path_factory.mktemp("wheel"))[0]


@pytest.fixture(scope="module")
def node():
    with running_node() as addresses:
        yield addresses


def activated(folder, *packages):
    """Gives the folder's `.venv` exactly these packages, and returns the variables of a shell in which it is active.

    Tests share one where they can, so that the product is compiled once. Its `pip` is uv's, which is faster.
    """
    run(tool("uv"), "venv", "--quiet", "--allow-existing", "--python", sys.executable, venv := folder / ".venv")
    run(tool("uv"), "pip", "install", "--quiet", "--exact", "--python", venv, *packages, timeout=INSTALL_SECONDS)
    put_program(venv / "bin/pip", f'#!/bin/sh\nexec {tool("uv")} pip "$@" --quiet --python {venv}\n')
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("FALCONQ_", "PYTHON", "PYTEST"))}
    return kept | {"PATH": f"{venv}/bin:/usr/bin:/bin"}


@pytest.fixture(scope="module")
def tutorial(wheel, tmp_path_factory):
    """Returns the folder and the variables of a reader who has run the tutorial's first commands in a checkout."""
    checkout = tmp_path_factory.mktemp("checkout")
    for file in ROOT.iterdir():  # Tools look for their settings in the folders above, so those must be there.
        if file.is_file():
            shutil.copy(file, checkout)
    shutil.copytree(ROOT / "examples", checkout / "examples", ignore=shutil.ignore_patterns("__pycache__"))
    environment = activated(checkout, wheel)
    folder = shell(f"{programs_without_fence(TUTORIAL)[0]}pwd", checkout, environment)
    return Path(folder.splitlines()[-1]), environment


def shell(command, folder, environment):
    done = subprocess.run(
        ["bash", "-ec", command], cwd=folder, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def programs_without_fence(text):
    return [dedent(block) for block in INDENTED.findall(FENCED.sub("", text))]


def programs(page):
    text = site_text(page)
    return FENCED.findall(text) + programs_without_fence(text)


@pytest.mark.parametrize("system", ["", f"PYTHONPATH={LIKE_MACOS}"], ids=["linux", "like-macos"])
def test_the_tests_of_the_tutorial_pass_in_their_folder(tutorial, system):
    assert "5 passed" in shell(f"{system} pytest -W error", *tutorial)


def test_the_tests_of_the_testing_page_pass_also_under_xdist_and_leave_nothing(wheel, tmp_path):
    conftest, example, more, roles, install = programs(ROOT / "docs/guides/testing.md")[:5]
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_page.py").write_text(example + more + roles)
    (temporary := tmp_path / "temporary").mkdir()
    environment = activated(wheel.parent, wheel)
    for setup, flags in ((install, ""), ("pip install pytest-xdist\n", "-n 2")):
        command = f"{setup}TMPDIR={temporary} pytest -q -W error --basetemp=base {flags}"
        assert "8 passed" in shell(command, tmp_path, environment)
        assert not list(temporary.iterdir())


def test_the_commands_of_the_tutorial_print_what_it_says(tutorial, tmp_path, monkeypatch):
    shop, environment = tutorial
    web_port, port = free_ports(2)
    text = TUTORIAL.replace(":8000", f":{web_port}").replace(":8090", f":{port}")
    _, start, url, declare, programs, order, large = programs_without_fence(re.sub(r"(?s)```yaml.*?```", "", text))
    [shown] = re.findall(r"^```text\n(.*?)^```$", TUTORIAL, re.MULTILINE | re.DOTALL)
    (make_token, serve), (web, workers) = start.strip().splitlines(), programs.strip().splitlines()
    monkeypatch.chdir(shutil.copytree(shop, shop := tmp_path / "shop"))

    def in_a_terminal(command):
        return running(["bash", "-ec", f"{url}exec env {command}"], env=environment)

    shell(make_token, shop, environment)
    with in_a_terminal(serve):
        wait_for("the node is ready", lambda: call("GET", port, "/readyz").status == 200)
        shell(url + declare, shop, environment)
        with in_a_terminal(f"{web} --port {web_port}"):
            wait_for("the application listens", lambda: call("GET", web_port, "/openapi.json").status == 200)
            with in_a_terminal(workers):
                assert shell(order, shop, environment) == shown
                invoice = json.loads(shell(f"{{\n{large}}} 2>&1 | tail -1", shop, environment))["invoice"]
    assert (invoice["total_cents"], invoice["failed_count"]) == (9_800 * 450, 200)
    assert invoice["failures"] == {str(line): "soup has no price" for line in range(50, 10_001, 50)}


DJANGO_TEST = """
import django, pytest
from django.conf import settings

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
from django.db import transaction
from queueing import publish_after_commit

def test_only_what_is_committed_is_published(falconq_client):
    with pytest.raises(ValueError), transaction.atomic():
        publish_after_commit(16)
        raise ValueError
    with transaction.atomic():
        publish_after_commit(17)
        assert falconq_client.topics(fresh=True) == []
    assert [each.message for each in falconq_client.replay("orders").messages] == [17]

def test_each_change_of_a_row_is_published(falconq_client):
    for _ in range(3):
        with transaction.atomic():
            publish_after_commit(17)
    assert len(falconq_client.replay("orders").messages) == 3
"""


def test_the_django_example_publishes_only_after_the_commit(wheel, tmp_path):
    [example] = [text for text in programs(ROOT / "docs/clients/python.md") if "django" in text]
    (tmp_path / "queueing.py").write_text(example)
    (tmp_path / "test_django.py").write_text(DJANGO_TEST)
    environment = activated(wheel.parent, wheel, "django>=5.2", "pytest")
    assert "2 passed" in shell("pytest -q -p falconq_cluster.testing", tmp_path, environment)


@pytest.mark.parametrize(
    ("extra", "file", "send", "work", "printed"),
    [
        ("celery", "tasks.py", "python -c 'import tasks; tasks.add.delay(2, 3)'", "celery -A tasks worker -c 1", "] 5"),
        ("dramatiq", "jobs.py", "python jobs.py", "dramatiq jobs --processes 1", "hello plain"),
        ("taskiq", "jobs.py", "python jobs.py", "taskiq worker jobs:broker --workers 1", "hello plain"),
    ],
    ids=("celery", "dramatiq", "taskiq"),
)
def test_a_task_library_runs_with_its_extra_alone(wheel, tmp_path, node, extra, file, send, work, printed):
    page = ROOT / "docs/clients" / ("celery.md" if extra == "celery" else "tasks.md")
    program = next(text for text in programs(page) if extra in text and "localhost:8081" in text)
    (tmp_path / file).write_text(re.sub(r"localhost:808\d", node.url.removeprefix("http://"), program))
    environment, log = activated(wheel.parent, f"{wheel}[{extra}]"), tmp_path / "log"
    shell(send, tmp_path, environment)
    with (
        log.open("wb") as output,
        running(["env", f"--chdir={tmp_path}", *work.split()], output=output, env=environment),
    ):
        wait_for(f"the task has run; see {log}", lambda: re.search(printed.replace(" ", r"\s+"), log.read_text()))


def test_certificates_are_made_without_any_extra(wheel, tmp_path):
    [commands] = [text for text in programs(ROOT / "docs/operate/security.md") if text.startswith("falconq certs init")]
    assert "n3" in shell(commands.partition("\n\n")[0], tmp_path, activated(wheel.parent, str(wheel)))


@pytest.mark.parametrize("extra", ["jwt", "otel"])
def test_a_node_starts_with_the_extra_of_a_feature_alone(wheel, tmp_path, extra):
    port, closed = free_ports(2)
    flags = {
        "jwt": f"--jwt-issuer issuer --jwt-audience falconq --jwt-keys https://127.0.0.1:{closed}/keys",
        "otel": f"--traces-url http://127.0.0.1:{closed}/v1/traces",
    }[extra]
    settings = {"FALCONQ_ADMIN_TOKEN": "the-admin-token-of-this-test", "FALCONQ_JWT_ROLES": "sub=a -> admin"}
    environment = activated(wheel.parent, f"{wheel}[{extra}]") | (settings if extra == "jwt" else {})
    command = f"falconq serve --data-dir {tmp_path}/data --http-address 127.0.0.1:{port} {flags}"
    with (log := tmp_path / "log").open("wb") as output, running(command.split(), output=output, env=environment):
        wait_for(f"the node is ready; see {log}", lambda: call("GET", port, "/readyz").status == 200)
