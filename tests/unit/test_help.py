"""Every command has plain help with an example that the command accepts."""

import re
import shlex

import pytest
import typer
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.cli.tables import layout

ROOT = typer.main.get_command(app)


def commands(group=ROOT, path=()):
    for name in group.commands:
        command = group.get_command(None, name)
        if hasattr(command, "commands"):
            yield from commands(command, (*path, name))
        else:
            yield " ".join((*path, name)), command


@pytest.mark.parametrize(("name", "command"), list(commands()), ids=list(dict(commands())))
def test_help_has_plain_placeholders_and_examples_that_parse(name, command, tmp_path, monkeypatch):
    shown = command.get_help(typer.Context(command, info_name=name, parent=typer.Context(ROOT, info_name="falconq")))
    text, _, examples = shown.partition("Examples:\n")
    assert not re.search(r"<[a-z]+.*>|\{[a-z_]+\}|docs/|\[x>=", text)
    assert all(each.help for each in command.params)
    assert examples
    monkeypatch.chdir(tmp_path)
    for file in ("orders.jsonl", "topics.yaml", "cluster.backup"):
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
    assert (
        "Usage: falconq topic create TOPIC [NAME=VALUE...]" in CliRunner().invoke(app, ["topic", "create", "-h"]).stdout
    )


def test_serve_lists_its_limits_only_on_request():
    shown = CliRunner().invoke(app, ["serve", "-h"]).stdout
    assert "--data-dir DIR" in shown
    assert "--help-all" in shown
    assert "--heartbeat-ms" not in shown


def test_a_table_is_cut_only_to_fit_a_terminal_and_only_in_the_marked_columns():
    rows = [("名" * 40, 1234567, "2026-01-31T12:00:00.000Z")]
    columns = ("name", "count", "time")
    assert layout(columns, rows, width=None, shorten=["name"])[1] == f"{'名' * 40}  1234567  2026-01-31T12:00:00.000Z"
    assert (
        layout(columns, rows, width=50, shorten=["name"])[1]
        == f"{'名' * 2}…{'名' * 5}  1234567  2026-01-31T12:00:00.000Z"
    )
    assert layout(columns, rows, width=10, shorten=["name"])[1].endswith("名  1234567  2026-01-31T12:00:00.000Z")
