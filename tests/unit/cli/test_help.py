"""Every command has plain help with an example that the command accepts, and none relies on Typer's internals."""

import ast
import re
import shlex
import sys
from pathlib import Path

import pytest
import typer
from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.cli.shell.tables import layout

ROOT = typer.main.get_command(app)
PROJECT = Path(__file__).parents[3]
PUBLIC_NAMES = {
    *(f"typer.{name}" for name, value in vars(typer).items() if callable(value) and not name.startswith("_")),
    *("typer.main.get_command", "typer.testing.CliRunner", "typer.testing.Result"),
    *(f"typer.core.Typer{kind}" for kind in ("Argument", "Command", "Group", "Option")),
}
PUBLIC_ATTRIBUTES = {
    # These are keywords with which a command is declared, or belong to Click's interface, which Typer's classes keep.
    *("commands", "get_command", "help", "hidden", "name", "params", "rich_help_panel"),
    *("is_flag", "make_parser", "multiple", "secondary_opts"),
}


def commands(group=ROOT, path=()):
    for name in group.commands:
        command = group.get_command(None, name)
        if hasattr(command, "commands"):
            yield from commands(command, (*path, name))
        else:
            yield " ".join((*path, name)), command


@pytest.mark.parametrize(("name", "command"), list(commands()), ids=list(dict(commands())))
def test_help_has_examples_that_parse(name, command, tmp_path, monkeypatch):
    shown = command.get_help(typer.Context(command, info_name=name, parent=typer.Context(ROOT, info_name="falconq")))
    examples = shown.partition("Examples:\n")[2].partition("\n\n")[0]
    assert "docs/" not in shown
    assert all(each.help for each in command.params)
    assert examples
    monkeypatch.chdir(tmp_path)
    for file in ("orders.jsonl", "topics.yaml", "schedules.yaml", "cluster.backup", "billing-token"):
        (tmp_path / file).touch()
    for example in examples.strip().splitlines():
        words = shlex.split(re.split(r" [<>] ", example.rpartition("| ")[2])[0])
        group = ROOT
        while hasattr(group, "commands"):
            words = words[1:]
            group = group.get_command(None, words[0])
        assert group.help == command.help
        command.make_context(name, words[1:])


def test_the_first_help_is_grouped_and_h_is_short_for_help():
    shown = CliRunner().invoke(app, ["-h"])
    assert shown.exit_code == 0
    assert re.search(r"\nMessages:\n  publish .*\nTopics and consumers:\n  apply ", shown.stdout, re.DOTALL)
    assert "Usage: falconq topic set " in CliRunner().invoke(app, ["topic", "set", "-h"]).stdout


def test_serve_lists_its_limits_only_on_request():
    shown = CliRunner().invoke(app, ["serve", "-h"]).stdout
    assert "--data-dir DIR" in shown
    assert "--help-all" in shown
    assert "--heartbeat-ms" not in shown


def test_a_cluster_before_a_command_that_uses_none_gets_a_warning(tmp_path):
    shown = CliRunner().invoke(app, ["--url", "a", "context", "list"], env={"XDG_CONFIG_HOME": str(tmp_path)})
    assert "--url before the command's name has no effect on 'falconq context list'" in shown.stderr


def names_of_typer(path):
    """Yields each whole dotted name that a file imports from Typer or reaches through it."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    inner = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            names = [f"{alias.name} as {alias.asname}" if alias.asname else alias.name for alias in node.names]
        else:
            names = [ast.unparse(node)] if isinstance(node, ast.Attribute) and node not in inner else []
        yield from (name for name in names if re.fullmatch(r"typer[. ][\w. ]+", name))


def test_no_file_uses_a_private_name_of_typer():
    folders = ("falconq_cluster", "chaos", "bench", "deploy", "k8s", "examples", "tests", "tools")
    files = [path for folder in folders for path in (PROJECT / folder).rglob("*.py") if "typer" in path.read_text()]
    used = {name: path.name for path in files for name in names_of_typer(path)}
    assert "typer.Option" in used
    assert {name: file for name, file in used.items() if name not in PUBLIC_NAMES} == {}


def test_help_reads_only_public_attributes_of_typers_objects(monkeypatch):
    read = set()

    def noting(self, name):
        if sys._getframe(1).f_globals["__name__"].startswith("falconq_cluster."):
            read.add(name)
        return object.__getattribute__(self, name)

    for kind in (TyperArgument, TyperCommand, TyperGroup, TyperOption):
        monkeypatch.setattr(kind, "__getattribute__", noting, raising=False)
    for words in ("", "topic", "topic set", "publish", "dev up", "serve"):
        assert CliRunner().invoke(app, [*words.split(), "--help"]).exit_code == 0
    assert "help" in read
    assert read - PUBLIC_ATTRIBUTES - {"__class__"} == set()


def test_a_table_is_cut_only_to_fit_a_terminal_and_only_in_the_marked_columns():
    rows = [("名" * 40, 1234567, "2026-01-31T12:00:00.000Z")]
    columns = ("name", "count", "time")
    assert layout(columns, rows, width=None, shorten=["name"])[1] == f"{'名' * 40}  1234567  2026-01-31T12:00:00.000Z"
    assert (
        layout(columns, rows, width=50, shorten=["name"])[1]
        == f"{'名' * 2}…{'名' * 5}  1234567  2026-01-31T12:00:00.000Z"
    )
    assert layout(columns, rows, width=10, shorten=["name"])[1].endswith("名  1234567  2026-01-31T12:00:00.000Z")
