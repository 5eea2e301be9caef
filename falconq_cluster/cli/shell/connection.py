"""Connects a command to its cluster, and explains failures in terms of flags and variables.

A command that is decorated with `with_connection` gets `--url`, `--context` and `--timeout`, and receives them as one
`Connection`. Errors are recognized by their code and details, never by the wording of a node.
"""

import functools
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from falconq_cluster.cli.shell import targets
from falconq_cluster.cli.shell.options import duration_option, is_typed
from falconq_cluster.cli.shell.output import EXIT_UNAVAILABLE, EXIT_USAGE, stop, warn
from falconq_cluster.cli.shell.targets import Target
from falconq_cluster.common import environment
from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.common.exit_codes import exit_code_of

if TYPE_CHECKING:
    from falconq_cluster.client import Client

TIMEOUT_S = 30.0
TIMEOUT_S_MAX = 365 * 86_400
COMPLETION_TIMEOUT_S = 1.0
URL_HELP = (
    f"Comma-separated addresses of nodes. Defaults to {environment.URL}, the current context, or a local cluster."
)
CONTEXT_HELP = "Use the cluster that was saved under this name with 'falconq context add'."
FLAGS = {
    "partitionID": "--partition",
    "partitionKey": "--key",
    "headers": "--header",
    "priority": "--priority",
    "delayMs": "--delay",
    "ttlMs": "--ttl",
    "keepOutcomeMs": "--keep-outcome",
    "onFailure": "--on-failure",
    "uniqueKey": "--unique-key",
    "ifWaiting": "--if-waiting",
    "replaceWithinMs": "--replace-within",
    "leaseMs": "--lease --extend",
    "waitMs": "--wait",
    "Idempotency-Key": "--idempotency-key",
    "max": "--max",
    "offset": "--offset",
    "from": "--from",
    "rate": "--rate",
    "reason": "--reject --reason",
    "roles": "--role",
    "replace": "--replace",
    "reinstate": "--reinstate",
    "replaces": "--replaces",
    "force": "--force",
    "without": "--without",
}
"""Maps a field of the HTTP API to the flags that can set it."""


@dataclass(frozen=True)
class Connection:
    """The cluster that a command uses, with the command's arguments and flags, which error messages refer to."""

    target: Target
    timeout_s: float
    arguments: Mapping[str, Any]
    flags: frozenset[str]
    typed: frozenset[str] = frozenset()
    """The flags that the command line has."""

    def warn_if_typed(self, *flags: str, because: str) -> None:
        """Warns that each of these flags has no effect, if the user has typed it."""
        for flag in flags:
            if flag in self.typed:
                warn(f"{flag} has no effect, because {because}")

    @functools.cached_property
    def located(self) -> Target:
        """The target with its addresses. If none were given, a local cluster is looked for, or the command ends."""
        if located := _locate(self.target):
            return located
        from falconq_cluster.cli.shell import discovery

        raise stop(discovery.nothing_local(), EXIT_UNAVAILABLE)

    @contextmanager
    def client(self) -> Iterator[Client]:
        """Yields a client whose errors end the command with a message and an exit code."""
        with self.explained(), _client(self.located, self.timeout_s) as client:
            # Retries go on in case the cluster is restarting, but a person should know why nothing happens.
            if self.target.url and sys.stderr.isatty() and (reason := self._why_no_connection()):
                warn(f"{reason}; retrying for up to {self.timeout_s:g}s")
            yield client

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Turns the errors of any client into a message and an exit code."""
        try:
            yield
        except FalconQError as error:
            raise stop(self.explain(error), exit_code_of(error)) from error
        except ValueError as error:
            raise stop(str(error), EXIT_USAGE) from error

    def explain(self, error: FalconQError) -> str:
        """Returns the message for an error, naming flags, variables and commands instead of HTTP fields."""
        topic, consumer = self.arguments.get("topic"), self.arguments.get("consumer")
        match error.code.code:
            case "unreachable":
                return self._why_no_connection() or f"{error} (the address comes from {self.located.source})"
            case "unauthenticated":
                return self.target.why_unauthenticated()
            case "topic_not_found" if topic:
                return f"there is no topic {quoted(topic)}; 'falconq topic list' shows the topics"
            case "consumer_not_found" if consumer:
                return (
                    f"topic {quoted(topic or '')} has no consumer {quoted(consumer)}; "
                    f"'falconq consumer list {topic}' shows its consumers"
                )
            case "token_not_found":
                return "there is no token with that name; 'falconq token list' shows the names"
            case "bad_request" if error.details.get("field") == "partitionID" and self._is_partition_missing():
                return f"topic {quoted(topic or '')} has several partitions; choose one with --partition, starting at 0"
            case "bad_request" if error.details.get("field") == "shard" and self._is_shard_missing():
                return "the cluster has several shards; name one with --shard, as 'falconq shard list' shows them"
            case _:
                return self._with_flags(error.message)

    def _is_partition_missing(self) -> bool:
        return "--partition" in self.flags and self.arguments.get("partition") is None

    def _is_shard_missing(self) -> bool:
        return "--shard" in self.flags and self.arguments.get("shard") is None

    def _with_flags(self, message: str) -> str:
        for field, flags in FLAGS.items():
            for flag in self.flags.intersection(flags.split()):
                name = rf"(?:(?:field|parameter|header) )?'(?:\w+(?:\[\d+\])?\.)*{field}'"
                if field.endswith("Ms"):  # The flag takes units, and reads a bare number as seconds.
                    message = re.sub(rf"(?<={field}')(?: is|:| must) .*", _with_units, message)
                message = re.sub(name, flag, message)
        return message

    def _why_no_connection(self) -> str | None:
        from falconq_cluster.cli.shell.discovery import why_no_connection

        reason = why_no_connection(targets.addresses(self.located.url))
        return (
            reason
            and f"can't connect to {targets.without_passwords(self.located.url)} (from {self.located.source}): {reason}"
        )


def _with_units(found: re.Match[str]) -> str:
    """Returns the matched part of an error message, with `ms` after each number."""
    return re.sub(r"(?<= )\d+(?=$|[;,]| (?:to|and|\()\s?)", r"\g<0>ms", found[0])


def _locate(target: Target) -> Target | None:
    """Fills in missing addresses with those of the node that the environment describes, or of a local cluster."""
    if target.url:
        return target
    from falconq_cluster.cli.shell.discovery import find_local_cluster, why_no_connection
    from falconq_cluster.cli.shell.own_node import find_own_node

    own = find_own_node(target)
    if own and not why_no_connection([own.url]):
        return own
    url = find_local_cluster()
    return own if url is None else replace(target, url=url)  # Even a silent `own` may just be starting.


def _client(target: Target, timeout_s: float) -> Client:
    from falconq_cluster.client import Client

    return Client(target.url, token=target.token, ca_file=target.ca_file, timeout_s=timeout_s, direct=target.is_direct)


def _target_of(ctx: typer.Context) -> Target:
    """Chooses the cluster. `--url` and `--context` may come before or after the command. Raises ValueError."""

    def given(name: str) -> str | None:
        for each in (ctx, ctx.find_root()):
            if is_typed(each, name):
                return str(each.params[name])
        return None

    return targets.choose(url=given("url"), context=given("context"))


Url = Annotated[str | None, typer.Option(envvar=environment.URL, metavar="URLS", help=URL_HELP)]
ContextName = Annotated[
    str | None,
    typer.Option(envvar=targets.CONTEXT, metavar="NAME", help=CONTEXT_HELP, autocompletion=targets.names),
]
Timeout = Annotated[
    float,
    duration_option("--timeout", "How long to retry a request.", least=0.1),
]


def with_connection(command: Callable[..., None]) -> Callable[..., None]:
    """Replaces the command's `connection` parameter with the options that choose a cluster."""

    @functools.wraps(command)
    def run(*, ctx: typer.Context, timeout: float, **arguments: Any) -> None:
        # `_target_of` reads them from `ctx`, which knows if they were typed.
        del arguments["url"], arguments["context"]
        try:
            target = _target_of(ctx)
        except ValueError as error:
            raise stop(str(error), EXIT_USAGE) from error
        flags = frozenset(flag for each in ctx.command.params for flag in each.opts)
        typed = frozenset(
            flag
            for level in (ctx, ctx.find_root())
            for each in level.command.params
            if is_typed(level, str(each.name))
            for flag in each.opts
        )
        command(connection=Connection(target, min(timeout, TIMEOUT_S_MAX), arguments, flags, typed), **arguments)

    keyword = inspect.Parameter.KEYWORD_ONLY
    parameters = [
        *(each for each in inspect.signature(command, eval_str=True).parameters.values() if each.name != "connection"),
        inspect.Parameter("ctx", keyword, annotation=typer.Context),
        inspect.Parameter("url", keyword, default=None, annotation=Url),
        inspect.Parameter("context", keyword, default=None, annotation=ContextName),
        inspect.Parameter("timeout", keyword, default=TIMEOUT_S, annotation=Timeout),
    ]
    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    run.__annotations__ = {each.name: each.annotation for each in parameters}
    return run


def _completions(ctx: typer.Context, incomplete: str, fetch: Callable[[Client, str | None], list[str]]) -> list[str]:
    """Returns the names that start with `incomplete`. Errors are dropped: they would garble the shell's prompt."""
    try:
        target = _target_of(ctx)
        with _client(_locate(target) or target, COMPLETION_TIMEOUT_S) as client:
            # Starting just before the prefix finds names beyond the first page.
            return [name for name in fetch(client, incomplete[:-1] or None) if name.startswith(incomplete)]
    except FalconQError, ValueError:
        return []


def _topics(ctx: typer.Context, incomplete: str) -> list[str]:
    return _completions(ctx, incomplete, lambda client, after: [each.name for each in client.topics(after=after)])


def _consumers(ctx: typer.Context, incomplete: str) -> list[str]:
    topic = ctx.params.get("topic") or ""
    return _completions(
        ctx, incomplete, lambda client, after: [each.consumer for each in client.consumers(topic, after=after)]
    )


Topic = Annotated[str, typer.Argument(metavar="TOPIC", help="Name of the topic.", autocompletion=_topics)]
OptionalTopic = Annotated[
    str | None, typer.Argument(metavar="TOPIC", help="Name of the topic. Defaults to all.", autocompletion=_topics)
]
Consumer = Annotated[str, typer.Argument(metavar="CONSUMER", help="Name of the consumer.", autocompletion=_consumers)]
OptionalConsumer = Annotated[
    str | None,
    typer.Argument(
        metavar="CONSUMER", help="Name of the consumer, if the topic has several.", autocompletion=_consumers
    ),
]
