"""Gives each family of topics a home, and ensures that at most one shard accepts its operations at any time.

Rules:
- A family with an entry in the directory lives in that shard. Any other family lives in shard 0.
- Only shard 0 assigns homes, and it never assigns a new family to another shard while it has a topic of that family
  itself. So the order of its log decides between concurrent requests.
- Each shard checks each operation against its own copy of the directory, whatever the gateway believed.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Refused, TopicRequest
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.directory import FIRST, NOWHERE, Entry, Home, Shard, ShardState
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.events import DirectoryChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.shard_rows import DirectoryRow
from falconq_cluster.server.machine.state.directory import FAMILY_CHARS_MAX
from falconq_cluster.server.machine.state.names import is_name
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import LINK_LAST_VERSION

WRONG_SHARD, FAMILY_MOVING, OTHER_SHARD = "wrong_shard", "family_moving", "other_shard"
HOMES_MAX = 100_000
"""Once this many families are placed, new ones stay in shard 0 unless an operator places them."""


def fence(tx: Transaction, operation: AnyOperation) -> Refused | None:
    """Returns why this shard must not apply a client's operation, or None.

    If the operation creates or deletes a topic, shard 0 first gives that topic's family a home.
    """
    if not isinstance(operation, TopicRequest) or not operation.topic:
        return None
    state, topic = tx.state, operation.topic
    linked = operation.linked_topic if is_name(operation.linked_topic) else ""
    if state.shard_number == FIRST and not tx.is_expired(operation.not_after_ms):
        if topic not in state.topics and operation.creates_topic:
            place(tx, topic, beside=linked)
        elif topic in state.topics and operation.deletes_topic:
            # Record the home now, so that a topic created again with this name is in the same shard as the topics that
            # this one was used with.
            place(tx, topic)
    if isinstance(operation, SetTopic) and state.cluster.version >= LINK_LAST_VERSION:
        linked = ""  # `set_topic` checks the linked topic's shard itself, after its other checks.
    return misplaced(state, topic) or (not_beside(state, topic, linked) if linked else None)


def not_beside(state: State, topic: str, other: str) -> Refused | None:
    """Returns why a request for a topic of this shard can't also use the other topic."""
    refusal = misplaced(state, other)
    return apart(topic, other) if refusal is not None and refusal.code == WRONG_SHARD else refusal


def misplaced(state: State, topic: str) -> Refused | None:
    """Returns why this group does not serve the topic now, or None if it does."""
    directory = state.directory
    if directory.layout is None:
        return None
    own, family = state.shard_number, directory.family_of(topic)
    if own == NOWHERE or directory.shards[own].state is not ShardState.ACTIVE:
        return Refused("shard_unavailable", "this shard is not in service; 'falconq shard list' shows its state")
    home = directory.home(family)
    if (FIRST if home is None else home.shard) != own:
        return Refused(WRONG_SHARD, f"topic {topic[:200]!r} lives in another shard now; nothing was done, so retry")
    if family in directory.moving:
        return Refused(FAMILY_MOVING, f"the family {family!r} is moving to another shard; nothing was done, so retry")
    return None


def apart(topic: str, other: str) -> Refused:
    """Returns the refusal of a request that needs two topics in one shard."""
    text = f"topics {topic!r} and {other!r} live in different shards, and this request needs them in one"
    advice = f"name topics that work together alike, such as {topic + '.next'!r}"
    return Refused(OTHER_SHARD, f"{text}; {advice}", {"topic": topic, "other": other})


def is_foreign(state: State, topic: str) -> bool:
    """Whether the topic's family belongs to another shard. A group that is not in service does not know."""
    return state.shard_number != NOWHERE and is_foreign_family(state, state.directory.family_of(topic))


def is_foreign_family(state: State, family: str) -> bool:
    own, home = state.shard_number, state.directory.home(family)
    return own not in ((NOWHERE, FIRST) if home is None else (NOWHERE, home.shard, home.moving_to))


def topics_of(state: State, family: str) -> Iterator[str]:
    """Yields the names of the family's topics in this group."""
    directory = state.directory
    patterns = [family + "*"] if len(family) == FAMILY_CHARS_MAX else [family, family + ".*"]
    names = state.topics.matching(patterns)
    if directory.family_of(family) == directory.family_of(family + ".x") == family and len(patterns) > 1:
        # Fast path: adding a dot and more to this family's name never gives another family, so no filter is needed.
        return names
    return (name for name in names if directory.family_of(name) == family)


def chosen_home(state: State, topic: str, beside: str = "") -> int:
    """Returns the shard in which shard 0 would place the topic's family, or NOWHERE if it would write no entry."""
    directory = state.directory
    family = directory.family_of(topic)
    if directory.home(family) is not None or not is_name(topic):
        return NOWHERE
    others = [shard for shard in directory.shards.values() if _takes_families(shard) and shard.number != FIRST]
    neighbour = directory.home(directory.family_of(beside)) if beside else None
    if neighbour is None and (not others or len(directory.homes) >= HOMES_MAX):
        return NOWHERE
    if any(topics_of(state, family)) or topic in state.sqs_queues.sources:
        return FIRST
    if neighbour is not None:
        return neighbour.shard
    if beside and any(topics_of(state, directory.family_of(beside))):
        return FIRST
    numbers = [shard.number for shard in directory.shards.values() if _takes_families(shard)]
    return min(numbers, key=lambda number: (directory.home_counts[number], number))


def _takes_families(shard: Shard) -> bool:
    return shard.is_open and shard.state is ShardState.ACTIVE


def place(tx: Transaction, topic: str, beside: str = "") -> None:
    """Gives the topic's family a home in shard 0's directory, if it needs one."""
    number = chosen_home(tx.state, topic, beside)
    if number != NOWHERE:
        write_next(tx, Home(0, tx.state.directory.family_of(topic), number))


def write_next(tx: Transaction, entry: Entry) -> None:
    """Stores the entry as the directory's next change."""
    write(tx, replace(entry, position=tx.state.directory.last_position + 1))


def write(tx: Transaction, entry: Entry) -> None:
    tx.state.directory.put(entry)
    tx.put(keys.DIRECTORY + entry.key.encode(), DirectoryRow(entry))
    tx.events.append(DirectoryChanged())
