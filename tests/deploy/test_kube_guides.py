"""The guides have the commands that tests/kube takes from them. Most of those tests don't run in CI."""

import ast

import pytest

from tests.history import ROOT
from tests.kube.guides import block


@pytest.mark.parametrize(
    "name",
    [
        "installation",
        "test_chaos",
        "test_file",
        "test_helm",
        "test_helm_changes",
        "test_installing",
        "test_procedures",
        "test_production",
        "test_storage",
        "test_walkthrough",
    ],
)
def test_each_wanted_block_occurs_once_in_its_guide(name):
    nodes = list(ast.walk(ast.parse((ROOT / f"tests/kube/{name}.py").read_text())))
    assigned = {ast.unparse(node.targets[0]): node.value for node in nodes if isinstance(node, ast.Assign)}
    calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) == "block"]
    assert calls
    for call in calls:
        assert block(*(assigned.get(ast.unparse(word), word).value for word in call.args))
