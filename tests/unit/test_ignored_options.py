"""No command drops a value of an option without a word."""

import json
import re
import shlex
from contextlib import suppress

import pytest
import typer
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.supervisor.command import parser
from tests.unit.test_help import ROOT, commands

VALUES = [("2", "3"), ("2000", "3000"), ("all", "failed"), ("dead", "running"), ("keep", "replace"), (".", "..")]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FALCONQ_LOG_FORMAT", "text")
    for file in ("2", "3", "orders.jsonl", "topics.yaml", "cluster.backup", "billing-token"):
        (tmp_path / file).touch()


def parsed(command, words):
    return command.make_context(command.name, words).params


@pytest.mark.parametrize(("name", "command"), list(commands()), ids=list(dict(commands())))
def test_a_repeated_option_keeps_every_value_or_warns(name, command, capsys):
    example = command.help.partition("Examples:")[2].strip().splitlines()[0]
    words = shlex.split(re.split(r" [<>] ", example.rpartition("| ")[2])[0])
    words = words[1 + len(name.split()) :]
    options = [each for each in command.params if each.param_type_name == "option" and not each.is_flag]
    for option in (each for each in options if not each.hidden):
        flag = max(option.opts, key=len)
        for first, last in VALUES:
            with suppress(typer.TyperException):
                found = parsed(command, [*words, flag, first, f"{flag}={last}"])[option.name]
                break
        else:
            pytest.fail(f"VALUES has none for {flag}")
        warnings = capsys.readouterr().err
        if option.multiple:
            assert ([str(each) for each in found][-2:], warnings) == ([first, last], "")
        else:
            assert re.fullmatch(rf"falconq: {flag} is given \d times, and only the last one is used\n", warnings)
            assert found == parsed(command, [*words, flag, last])[option.name]
            capsys.readouterr()


@pytest.mark.parametrize(
    ("line", "warned"),
    [
        ("bench -c1 -yc 2", ["--connections"]),
        ("bench -c 1 --connections=1 --yes --yes", []),
        ("publish t --key --key --text", []),
        ("publish t --key a -- --key b", []),
        ("serve --insecure --no-insecure", ["--insecure/--no-insecure"]),
    ],
)
def test_every_spelling_of_an_option_counts_and_nothing_else(line, warned, capsys):
    name, *words = line.split()
    parsed(ROOT.get_command(None, name), words)
    assert re.findall(r"falconq: (\S+) is given", capsys.readouterr().err) == warned


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("--url a --url b context list", "--url is given 2 times"),
        ("--url a context list", "--url before the command's name has no effect on 'falconq context list'"),
        ("--context a topic list --context b", "--context is given before and after"),
    ],
)
def test_an_option_before_the_command_is_not_dropped_silently(line, warning, tmp_path):
    assert warning in CliRunner().invoke(app, line.split(), env={"XDG_CONFIG_HOME": str(tmp_path)}).stderr


def test_a_node_warns_in_the_format_of_its_log(capsys):
    parsed(ROOT.get_command(None, "serve"), ["--log-format", "json", "--node-id", "n1", "--node-id", "n2"])
    event = json.loads(capsys.readouterr().err)
    assert (event["event"], event["node"], event["reason"].split()[0]) == ("option_ignored", "n2", "--node-id")


def test_the_worker_command_of_the_client_alone_warns_too(capsys):
    assert parser().parse_intermixed_args(["--processes", "2", "app:a", "--processes", "3"]).processes == 3
    assert capsys.readouterr().err.count("--processes is given again") == 1
