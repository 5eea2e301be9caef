"""Changes and cancels of messages by their ids, as a broker would propose them."""

from types import SimpleNamespace
from typing import NamedTuple

from msgspec.structs import asdict

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.edit import CancelMessage, ChangeMessage, MessageChanged
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from falconq_cluster.server.machine.views.message_states import MessageStates
from tests.unit.server.machine.helpers import Node

NOWHERE = MessagePosition(-1, -1, -1)


def split_id(message_id: str) -> tuple[int, int]:
    log_index, number = message_id.split(".")
    return int(log_index), int(number)


def position_of(views, topic: str, log_index: int, number: int) -> MessagePosition | None:
    """Runs a search to its end."""
    if topic not in views.state.topics:
        return None
    locator = views.locator(topic, [(log_index, number)])
    list(locator.steps())
    return locator.found.get((log_index, number))


def locate(node: Node, message_id: str, topic: str = "t") -> MessagePosition | None:
    return position_of(node.views, topic, *split_id(message_id))


class Part(NamedTuple):
    """The delivery state for one consumer, or overall. `until_ms` is the end of a lease or of a delay."""

    consumer: str
    state: str
    ahead: int | None
    deliveries: int | None
    until_ms: int


def explain(node: Node, message_id: str, topic: str = "t", consumer: str | None = None) -> SimpleNamespace | None:
    """Returns the fields of the message's view, with its `Part`s as `together` and `consumers`."""
    ids, jobs = split_id(message_id), node.views.jobs(node.elapsed_ms)
    if (job := jobs.follow(topic, *ids, locate(node, message_id, topic), consumer)) is None:
        return None
    states = MessageStates(jobs, node.views.state.topics[topic], job, ids, node.now_ms)
    if states.view is None:
        return None

    def part(name, found):
        return Part(name, found.state, found.wait.ahead, found.deliveries, found.due_ms or found.lease_ends_ms)

    consumers = [] if states.view.due_ms else [part(each.consumer, states.of(each)) for each in job.consumers]
    together = consumers[0] if consumer and consumers else part("", states.of_all())
    return SimpleNamespace(**asdict(states.view), together=together, consumers=consumers)


def changing(
    node: Node, message_id: str, *, topic: str = "t", level: int = -1, due_ms: int = -1, delay_ms: int = -1
) -> ChangeMessage:
    place = locate(node, message_id, topic) or NOWHERE
    ids = split_id(message_id)
    return ChangeMessage(0, topic, *ids, place.partition, place.offset, level, due_ms, delay_ms)


def cancelling(node: Node, message_id: str, *, topic: str = "t") -> CancelMessage:
    place = locate(node, message_id, topic) or NOWHERE
    return CancelMessage(0, topic, *split_id(message_id), place.partition, place.offset)


def change(
    node: Node, message_id: str, *, topic: str = "t", level: int = -1, due_ms: int = -1, delay_ms: int = -1
) -> MessageChanged | str:
    """What it is now, or the code of the refusal."""
    operation = changing(node, message_id, topic=topic, level=level, due_ms=due_ms, delay_ms=delay_ms)
    result = node.result(operation)
    assert isinstance(result, MessageChanged | Refused)
    return result.code if isinstance(result, Refused) else result


def cancel(node: Node, message_id: str, *, topic: str = "t") -> str:
    """`done`, or the code of the refusal."""
    result = node.result(cancelling(node, message_id, topic=topic))
    assert isinstance(result, Done | Refused)
    return result.code if isinstance(result, Refused) else "done"
