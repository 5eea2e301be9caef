"""Finds a name that the command line has left out, because it is the only possible one.

The command says on stderr which name it has found, so that nobody has to guess what it acts on.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from falconq_cluster.cli.shell.output import EXIT_REFUSED, EXIT_USAGE, echo, stop
from falconq_cluster.common.only_consumer import DEFAULT, SHOWN_NAMES_MAX, UNNAMED

if TYPE_CHECKING:
    from falconq_cluster.client import Client

_LIKE_ID = re.compile(r"[0-9]+\.[0-9]+(\..+)?")
"""The id of a job, or of a lease."""


def only(names: Sequence[str], kind: str, owner: str) -> str:
    """Returns the one name, or ends the command with the choices."""
    if not names:
        raise stop(f"{owner} has no {kind}", EXIT_REFUSED)
    if len(names) > 1:
        shown = ", ".join(names[:SHOWN_NAMES_MAX]) + (", …" if len(names) > SHOWN_NAMES_MAX else "")
        raise stop(f"{owner} has several {kind}s; name one of {shown}", EXIT_USAGE)
    echo(f"using {kind} {names[0]}, the only one of {owner}", err=True)
    return names[0]


def require_name(typed: str | None, placeholder: str, *, yes: bool) -> None:
    """Ends the command if it has --yes but no name, so that an empty variable in a script can't destroy anything."""
    if typed is None and yes:
        raise stop(f"with --yes, name the {placeholder}", EXIT_USAGE)


def consumer_of(client: Client, topic: str, typed: str | None, *, prefers_default: bool = False) -> str:
    """Returns the typed name, or else the topic's only consumer.

    With `prefers_default`, the consumer named `default` is chosen even if the topic has several.
    """
    from falconq_cluster.client.calls.only_consumer import consumer_names

    if typed is not None:
        return typed
    names = client.ask(consumer_names(topic))
    if names == [UNNAMED]:
        return UNNAMED
    return DEFAULT if prefers_default and DEFAULT in names else only(names, "consumer", f"topic {topic}")


def _consumers_if_any(client: Client, topic: str) -> list[str]:
    from falconq_cluster.client.calls.only_consumer import consumer_names
    from falconq_cluster.client.errors import TopicNotFound

    try:
        return client.ask(consumer_names(topic))
    except TopicNotFound:
        return []


def consumer_to_set(client: Client, topic: str, typed: str | None) -> str:
    """Like `consumer_of`, but a topic that has no consumer yet gets `default`."""
    return consumer_of(client, topic, typed) if typed is not None or _consumers_if_any(client, topic) else DEFAULT


def consumer_to_take_from(client: Client, topic: str, typed: str | None) -> str:
    """Returns the typed name, or else `default`. Ends the command if the topic has only other consumers.

    It never picks another consumer, because someone who only wants a look would take an application's jobs.
    """
    if typed is not None:
        return typed
    names = _consumers_if_any(client, topic)
    if names and DEFAULT not in names and names != [UNNAMED]:
        text = f"name the CONSUMER, such as {names[0]}, because this takes its messages from its workers"
        raise stop(f"{text}; 'falconq peek' only shows them", EXIT_USAGE)
    echo(f"using consumer {DEFAULT}, since the command names none", err=True)
    return DEFAULT


def schedule_of(client: Client, topic: str, typed: str | None) -> str:
    if typed is not None:
        return typed
    found = client.schedules(topic, count=SHOWN_NAMES_MAX + 1, fresh=True)
    if len(found) == 1:  # A page ends early if its schedules have large messages, so there may be more.
        found += client.schedules(topic, after=found[0].schedule, count=SHOWN_NAMES_MAX, fresh=True)
    return only([each.schedule for each in found], "schedule", f"topic {topic}")


def consumer_and_ids(
    client: Client, topic: str, first: str | None, rest: Sequence[str] | None
) -> tuple[str | None, list[str]]:
    """Splits the arguments `[CONSUMER] [ID...]` into the consumer and the ids.

    A first argument that looks like an id is taken as the consumer if a consumer of that name exists.
    """
    from falconq_cluster.client.errors import ConsumerNotFound, Forbidden

    if first is not None and _LIKE_ID.fullmatch(first):
        try:
            client.consumer(topic, first)
        except ConsumerNotFound:
            return None, [first, *(rest or ())]
        except Forbidden as error:
            if not rest:  # The token can't check the name. If ids follow, take `first` as the consumer.
                raise stop(f"name the CONSUMER before the id, because {error.message}", EXIT_USAGE) from error
    return first, list(rest or ())
