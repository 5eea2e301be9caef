"""The table of Celery's patches is complete, and holds for the installed Celery."""

import ast
import inspect
import re

import celery
import pytest
from celery.worker.request import Request
from kombu.utils.imports import symbol_by_name

from falconq_cluster.celery import patches
from falconq_cluster.celery.results.backend import ResultBackend
from falconq_cluster.celery.transport.channel import QoS, TopicChannel
from falconq_cluster.celery.transport.transport import Transport
from falconq_cluster.celery.worker.requests import RequestMixin
from tests.history import ROOT

NAMES = [(target, name, versions) for target, names, versions, _ in patches.PATCHES for name in names.split()]
PRIVATE = re.compile(r"_[a-z][a-z_]*")


@pytest.mark.parametrize(
    ("target", "name"), [(target, name) for target, name, (first, end) in NAMES if first <= celery.VERSION < end]
)
def test_the_installed_celery_has_each_name(target, name):
    assert patches.has_name(symbol_by_name(target), name)


def private_names_of_others():
    """Returns the private names that the package uses and does not define, or that it overrides."""
    used, own = set(), set()
    for path in (ROOT / "falconq_cluster/celery").rglob("*.py"):
        # That module adapts celery-batches, which tests/applications runs.
        for node in ast.walk(ast.parse(path.read_text())) if path.name not in ("batches.py", "patches.py") else ():
            match node:
                case ast.FunctionDef(name):
                    own.add(name)
                case ast.Attribute(ast.Name("self"), name, ast.Store()):
                    own.add(name)
                case ast.Attribute(_, name) | ast.Constant(str(name)):
                    used.add(name)
    subclasses = QoS, TopicChannel, Transport, ResultBackend, RequestMixin
    overridden = {name for each in subclasses for name in vars(each) if hasattr(each.__base__, name)}
    return {name for name in (used - own) | overridden if PRIVATE.fullmatch(name) and not name.startswith("_falconq")}


def test_the_table_has_each_private_name_that_the_package_uses():
    assert private_names_of_others() - {name.lstrip(".") for _, name, _ in NAMES} == set()


def test_the_table_has_each_method_of_the_mixin():
    methods = {name for name, each in vars(RequestMixin).items() if inspect.isfunction(each)}
    assert methods <= {name for target, name, _ in NAMES if target == patches.REQUEST}


def test_a_worker_does_not_start_if_celery_has_renamed_a_method(monkeypatch, caplog):
    patches.require_patched_names()
    monkeypatch.delattr(Request, "_announce_revoked")
    with pytest.raises(SystemExit):
        patches.require_patched_names()
    assert f"Request._announce_revoked, which Celery {celery.__version__} lacks" in caplog.text
