"""`make tutorial`: the built wheel serves an application outside the checkout, as the manual says.

The wheel and the tutorial's requirements are installed from the package index, which `make test` does not need.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from textwrap import dedent

import pytest

from falconq_cluster.testing.node import running_node
from tests.cluster.processes import free_ports
from tests.cluster.waiting import until
from tests.deploy.tools import ROOT, built, run, running, tool

INSTALL_SECONDS = 600
FENCED = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
INDENTED = re.compile(r"(?<=\n\n) {4}\S.*\n(?:(?: {4}.*)?\n)*")
TUTORIAL = (ROOT / "docs/tutorial.md").read_text()


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    """The variables of a shell in which a new virtual environment is active."""
    folder = tmp_path_factory.mktemp("user")
    wheel, _ = built(folder)
    run(tool("uv"), "venv", "--quiet", "--python", sys.executable, folder / "venv")
    packages = (wheel, "-r", ROOT / "examples/shop/requirements.txt", "django>=5.2", "pytest-xdist", "anyio")
    run(tool("uv"), "pip", "install", "--quiet", "--python", folder / "venv", *packages, timeout=INSTALL_SECONDS)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("FALCONQ_", "PYTHON", "PYTEST"))}
    return kept | {"PATH": f"{folder}/venv/bin:{kept['PATH']}"}


@pytest.fixture
def shop(tmp_path):
    return shutil.copytree(ROOT / "examples/shop", tmp_path / "shop", ignore=shutil.ignore_patterns("__pycache__"))


def shell(command, folder, environment):
    done = subprocess.run(
        ["bash", "-ec", command], cwd=folder, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def programs(page):
    text = page.read_text()
    return FENCED.findall(text) + [dedent(block) for block in INDENTED.findall(FENCED.sub("", text))]


def test_the_tests_of_the_tutorial_and_of_the_testing_page_pass_under_xdist_and_leave_nothing(environment, shop):
    [example] = [text for text in programs(ROOT / "docs/testing.md") if "def test_" in text]
    (shop / "test_page.py").write_text(example)
    (temporary := shop / "temporary").mkdir()
    printed = shell("pytest -q -n 2 -W error --basetemp=base", shop, environment | {"TMPDIR": str(temporary)})
    assert "7 passed" in printed
    assert not list(temporary.iterdir())


async def test_the_commands_of_the_tutorial_print_what_it_says(environment, shop, monkeypatch):
    [port] = free_ports(1)
    blocks = [dedent(block).replace(":8000", f":{port}") for block in INDENTED.findall(FENCED.sub("", TUTORIAL))]
    [commands] = [block for block in blocks if block.startswith("curl")]
    [shown] = re.findall(r"^```text\n(.*?)^```$", TUTORIAL, re.MULTILINE | re.DOTALL)
    monkeypatch.chdir(shop)
    with running_node() as node:
        variables = environment | {"FALCONQ_URL": node.url}

        async def is_listening():
            with suppress(AssertionError):
                return json.loads(shell(f"curl -s localhost:{port}/openapi.json", shop, variables))

        with (
            running(["uvicorn", "web:app", "--port", str(port)], env=variables),
            running(["python", "billing.py"], env=variables),
        ):
            await until("the application listens", is_listening)
            assert shell(commands, shop, variables) == shown


DJANGO_TEST = """
import django, pytest
from django.conf import settings

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
from django.db import transaction
from queueing import publish_after_commit

def test_only_what_is_committed_is_published(falconq_client):
    with pytest.raises(ValueError), transaction.atomic():
        publish_after_commit("orders", "rolled back", key=1)
        raise ValueError
    with transaction.atomic():
        publish_after_commit("orders", "committed", key=2)
        assert falconq_client.topics(fresh=True) == []
    assert [each.message for each in falconq_client.replay("orders").messages] == ["committed"]
"""


def test_the_django_example_publishes_only_after_the_commit(environment, shop):
    [example] = [text for text in programs(ROOT / "docs/client.md") if "django" in text]
    (shop / "queueing.py").write_text(example)
    (shop / "test_django.py").write_text(DJANGO_TEST)
    assert "1 passed" in shell("pytest -q test_django.py", shop, environment)


def test_the_manuals_programs_pass_a_strict_type_check(environment, shop):
    for page in (ROOT / "README.md", *(ROOT / "docs").glob("*.md")):
        whole = ""
        for number, text in enumerate(programs(page)):
            if "@worker." in text and "falconq_cluster" not in text:
                text = whole + text  # noqa: PLW2901 (it continues the program before it)
            if re.search(r"^from falconq_cluster\.(client|testing)", text, re.MULTILINE):
                whole = text
                (shop / f"{page.stem.replace('-', '_')}_{number}.py").write_text(text)
    (shop / "mypy.ini").write_text("[mypy]\n[mypy-django.*]\nignore_missing_imports = true\n")
    (shop / "mistakes.py").write_text(
        "from billing import bill\nfrom falconq_cluster.client import Client\n"
        "Client().worker('a', 'b', message_type=int).handler(bill)  # type: ignore[type-var]\n"
        "Client().publish('a', 1, colour='red')  # type: ignore[call-arg]\n"
        "text: str = Client().publish('a', 1).id\n"
    )
    printed = shell(f"{tool('mypy')} --strict --python-executable $(command -v python) .", shop, environment)
    assert int(re.search(r"in (\d+) source files", printed)[1]) > 20
