"""Part of `.ci/run tutorial`: the client alone works outside the checkout, from a wheel and from a git URL."""

import json
import shutil
import subprocess
import sys
import zipfile

import pytest

from falconq_cluster.client import Client
from falconq_cluster.testing.node import running_node
from tests.cluster.support.pages import put_program
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tests.deploy.tools import ROOT, run, running, tool
from tests.tutorial import INSTALL_SECONDS, programs

WITH_EXTRAS = """
import sys
import falconq_cluster.tasks.dramatiq, falconq_cluster.tasks.taskiq
from celery import Celery
from falconq_cluster.celery.schedules import sync_beat_schedule

url = sys.argv[1].replace("http", "falconq")
app = Celery(broker=url, backend=url)
app.conf.beat_schedule = {"hourly": {"task": "report", "schedule": 3600}}
assert len(sync_beat_schedule(app)) == 1
assert app.AsyncResult("unknown").state == "PENDING"
"""
APPLY = """
import sys
from falconq_cluster.client import Client

schedules = {"daily": {"cron": "@daily", "timeZone": "Asia/Tokyo", "message": 1}}
declared = {"queues": {"q": {"VisibilityTimeout": "2m"}}, "topics": {"t": {"retention": "7d", "schedules": schedules}}}
with Client(sys.argv[1]) as client:
    assert [len(client.apply(declared)), len(client.apply(declared))] == [3, 0]
"""
APPLICATION = """
from falconq_cluster.client import Client

def make():
    worker = Client.from_env().worker("jobs", "c")
    worker.handler(lambda job: (print("handled", job.message), worker.stop()))
    return worker
"""
APPLICATION_TEST = """
from shop import make

def test_it(falconq_client):
    falconq_client.publish("jobs", 1)
    assert make().drain() == 1
"""
PROJECT = """
[project]
name = "shop"
version = "1"
requires-python = ">=3.14"
dependencies = ["falconq-cluster-client"]

[dependency-groups]
dev = ["pytest"]

[tool.uv.sources]
falconq-cluster-client = { path = "../clone/clients/python" }
"""
PLUGIN = """
import pytest
from falconq_cluster.testing import make_job, node

def test_a_job_needs_no_node_and_a_node_says_what_it_needs():
    assert make_job(1).message == 1
    with pytest.raises(node.NoNode, match="only the client.*uv tool install"), node.running_node():
        pass
"""


@pytest.fixture
def url():
    with running_node() as node:
        yield node.url


def wheel(folder):
    """Builds it from the source distribution, as a release does."""
    run(tool("uv"), "build", "--quiet", "--out-dir", folder, ROOT / "clients/python", timeout=INSTALL_SECONDS)
    return next(folder.glob("*.whl")).as_uri()


def git_url(folder):
    for part in ("clients/python", "falconq_cluster"):
        shutil.copytree(ROOT / part, folder / part, ignore=shutil.ignore_patterns("__pycache__"))
    for words in (["init"], ["add", "."], ["-c", "user.name=test", "-c", "user.email=", "commit", "-m", "Add all"]):
        run("git", "-C", folder, *words)
    return f"git+{folder.as_uri()}#subdirectory=clients/python"


def install(folder, *requirements):
    """Returns the interpreter of the environment in this folder."""
    run(tool("uv"), "venv", "--quiet", "--allow-existing", "--python", sys.executable, folder)
    run(tool("uv"), "pip", "install", "--quiet", "--python", folder, *requirements, timeout=INSTALL_SECONDS)
    return folder / "bin/python"


@pytest.mark.parametrize("source", [wheel, git_url])
def test_it_has_two_dependencies_and_runs_the_worker_of_the_readme(source, url, tmp_path):
    python = install(tmp_path / "venv", f"falconq-cluster-client @ {source(tmp_path / 'source')}")
    listed = subprocess.check_output([tool("uv"), "pip", "list", "--format", "json", "--python", python])
    assert {each["name"] for each in json.loads(listed)} == {"falconq-cluster-client", "httptools", "msgspec"}
    [text] = [each for each in programs(ROOT / "README.md") if "Handlers(" in each]
    (tmp_path / "builder.py").write_text(text)
    command = [str(python.with_name("falconq")), "worker", "builder:handlers"]
    with running(["env", f"--chdir={tmp_path}", f"FALCONQ_URL={url}", *command]), Client(url) as client:
        published = client.publish("apps", {"build": 17}, keep_outcome_ms=60_000)
        assert client.wait("apps", published.id, timeout_s=DEADLINE_SECONDS).result == "app-17.tar.gz"


def test_its_wheel_has_nothing_of_the_server(tmp_path):
    wheel(tmp_path)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as built:
        names = built.namelist()
    assert "falconq_cluster/client/declarations/declaring.py" in names
    assert not [name for name in names if name.startswith("falconq_cluster/server/")]


def test_its_extras_are_enough(url, tmp_path):
    source = wheel(tmp_path / "source")
    (tmp_path / "test_plugin.py").write_text(PLUGIN)
    for extras, arguments in (
        ("apply", ["-c", APPLY, url]),
        ("apply", ["-m", "pytest", "-q", "test_plugin.py"]),
        ("celery,dramatiq,taskiq", ["-c", WITH_EXTRAS, url]),
    ):
        python = install(tmp_path / extras, f"falconq-cluster-client[{extras}] @ {source}", "pytest")
        alone = {"PATH": str(python.parent), "HOME": str(tmp_path)}
        subprocess.run([python, "-I", *arguments], cwd=tmp_path, env=alone, check=True, timeout=DEADLINE_SECONDS)


@pytest.fixture(scope="module")
def tools(tmp_path_factory):
    """Returns the folder with the `falconq` command of a separate installation."""
    folder = tmp_path_factory.mktemp("tools")
    places = {"UV_TOOL_DIR": str(folder), "UV_TOOL_BIN_DIR": str(folder / "bin")}
    run(tool("uv"), "tool", "install", "--quiet", "--python", sys.executable, ROOT, timeout=INSTALL_SECONDS, **places)
    return folder / "bin"


INSTALLERS = {
    "uv": ("uv sync --python $PYTHON", "uv sync", "uv sync --no-dev"),
    "pip": (
        "uv venv --seed --python $PYTHON && pip install ../clone/clients/python pytest",
        "pip install --upgrade ../clone/clients/python",
        "pip uninstall --yes pytest",
    ),
}


@pytest.mark.parametrize(("install_it", "upgrade", "strip"), INSTALLERS.values(), ids=INSTALLERS)
def test_an_application_is_installed_tested_upgraded_and_stripped_and_still_runs_its_worker(
    tools, url, tmp_path, install_it, upgrade, strip
):
    for part in ("clients/python", "falconq_cluster"):
        shutil.copytree(ROOT / part, tmp_path / "clone" / part, ignore=shutil.ignore_patterns("__pycache__"))
    (shop := tmp_path / "shop").mkdir()
    for name, text in (("pyproject.toml", PROJECT), ("shop.py", APPLICATION), ("test_shop.py", APPLICATION_TEST)):
        (shop / name).write_text(text)
    put_program(tmp_path / "bin/uv", f'#!/bin/sh\nexec {tool("uv")} "$@"\n')
    path = f"{shop}/.venv/bin:{tmp_path}/bin:{tools}:/usr/bin:/bin"

    def shell(line):
        variables = {"PATH": path, "PYTHON": sys.executable, "FALCONQ_URL": url, "VIRTUAL_ENV": f"{shop}/.venv"}
        return run("sh", "-c", f"cd {shop} && {line}", timeout=INSTALL_SECONDS, **variables)

    shell(install_it)
    assert "1 passed" in shell("pytest -q -p falconq_cluster.testing")
    with (tmp_path / "clone/falconq_cluster/__init__.py").open("a") as file:
        file.write("IS_NEW = True\n")
    shell(upgrade)
    shell(strip)
    shell("python -c 'from falconq_cluster import IS_NEW' && test ! -e .venv/bin/pytest")
    shell("falconq publish jobs 17")  # The client's command hands this over to the separate installation.
    assert "handled 17" in shell("falconq worker shop:make")


def test_an_environment_with_both_distributions_is_warned(tmp_path):
    python = install(tmp_path / "venv", ROOT, "pytest")
    assert "both installed" not in run(python.with_name("falconq"), "--version")
    install(tmp_path / "venv", ROOT / "clients/python")
    (tmp_path / "test_nothing.py").write_text("def test_nothing(): ...")
    for line in ("falconq --version", "pytest -q -W error -p falconq_cluster.testing test_nothing.py"):
        assert "both installed" in run("sh", "-c", f"cd {tmp_path} && venv/bin/{line}")


def test_the_client_needs_no_leveldb_on_python_3_15():
    source = ROOT / "clients/python/pyproject.toml"
    resolved = run(
        tool("uv"), "pip", "compile", "--python-version", "3.15", "--extra", "reload", source, timeout=INSTALL_SECONDS
    )
    assert ("msgspec" in resolved, "plyvel" in resolved) == (True, False)
