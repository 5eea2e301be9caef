"""No command drops the value of an option because the option is given again."""

import pytest
import typer
from typer.core import TyperOption
from typer.testing import CliRunner

from falconq_cluster.cli.main import app
from falconq_cluster.common.single_options import REPEATED
from falconq_cluster.outbox import command as outbox
from falconq_cluster.supervisor import command as worker
from tests.unit.cli.test_help import ROOT, commands

COMMANDS = dict(commands())


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_with_one_value_is_refused_the_second_time(name):
    command = COMMANDS[name]
    options = [each for each in command.params if isinstance(each, TyperOption) and not each.is_flag]
    for option in (each for each in options if not each.multiple):
        with pytest.raises(typer.BadParameter, match=REPEATED):
            command.make_context(name, [option.opts[0], "1", option.opts[-1], "2"])


@pytest.mark.parametrize(
    ("line", "flag"),
    [
        ("job retry orders --key acme --partition-key=birch", "--key"),
        ("--url 127.0.0.1:1 --url 127.0.0.1:2 topic list", "--url"),
        ("--url 127.0.0.1:1 topic list --url 127.0.0.1:2", "--url"),
    ],
)
def test_the_refusal_names_the_option(line, flag):
    result = CliRunner().invoke(app, line.split())
    assert (result.exit_code, REPEATED in result.stderr, flag in result.stderr) == (2, True, True)


def test_a_switch_cannot_contradict_itself():
    with pytest.raises(typer.BadParameter, match=REPEATED):
        COMMANDS["serve"].make_context("serve", ["--no-insecure", "--insecure"])


def test_a_list_a_plain_switch_and_a_message_that_looks_like_an_option_may_be_repeated():
    words = "t -H a=1 -H b=2 --json --json --key --key -- --key --key"
    given = ROOT.get_command(None, "publish").make_context("publish", words.split()).params
    assert given["key"] == "--key"


@pytest.mark.parametrize(("command", "names"), [(worker, ["app:handlers"]), (outbox, [])])
def test_the_commands_of_the_client_alone_refuse_it_too(command, names, capsys):
    with pytest.raises(SystemExit, match="2"):
        command.main([*names, "--log-level", "info", "--log-level", "info"])
    assert f"--log-level: {REPEATED}" in capsys.readouterr().err
