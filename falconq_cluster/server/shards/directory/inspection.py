"""Describes what a Raft group holds, for the decisions of shard 0 and for operators."""

from collections.abc import Collection, Iterable, Iterator

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.homes import Target
from falconq_cluster.server.machine.commands.directory import FIRST, Shard
from falconq_cluster.server.machine.commands.imports import EXPECTED_MAX
from falconq_cluster.server.machine.format.topic_rows import MoveStatus
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.homes import topics_of
from falconq_cluster.server.machine.state.directory import Directory, family_of
from falconq_cluster.server.machine.state.state import State, TopicState


class FamilySize(msgspec.Struct, frozen=True, gc=False):
    """The topics of one family in one shard."""

    family: str
    topics: int
    messages: int
    bytes: int
    links: tuple[str, ...] = ()
    """The other families to which its topics send dead letters."""


class Load(msgspec.Struct, frozen=True):
    """The resources that topics use, or that a shard has free. Each field except `bytes` has a `…_max` setting."""

    bytes: int
    topics: int
    delayed: int
    held: int
    dedupe: int
    schedules: int


class Examination(msgspec.Struct, frozen=True):
    """What a shard reports about some of its families, so that shard 0 can decide whether they may leave it."""

    link: tuple[str, str] | None
    """A topic and its dead-letter topic that would be separated if the families left, or None."""
    seeds: tuple[()] | None
    """It is empty if the families have no topics and no dead-letter links to other families, and otherwise None."""
    unused_group: tuple[str, ...]
    """The examined families, and all that are connected to them by dead-letter topics.

    It is empty if any of them has ever held a message.
    """
    load: Load
    """The resources that the families' topics use."""
    id_index: int
    """An upper bound of the ids that the shard has issued (`Machine.id_index`)."""

    @property
    def is_empty(self) -> bool:
        return self.seeds == ()

    @property
    def is_unused(self) -> bool:
        """Whether the families have never held a message, and share no dead-letter topic with another family."""
        return self.link is None and (self.is_empty or bool(self.unused_group))

    def yields_to(self, copy: FamilySize | None) -> bool:
        """Whether another shard's copy may replace what the home has, without losing a message or a schedule."""
        is_spare = self.is_unused and not self.load.schedules
        return self.is_empty or (is_spare and (copy is None or copy.messages > 0))


def add_sizes(sizes: dict[str, FamilySize], topics: Iterable[TopicState], family_dots: int) -> None:
    """Adds each topic to the size of its family."""
    for topic in topics:
        family = family_of(topic.name, family_dots)
        known = sizes.get(family) or FamilySize(family, 0, 0, 0)
        links = {family_of(name, family_dots) for name in _targets(topic) if name} - {family}
        sizes[family] = FamilySize(
            family,
            known.topics + 1,
            known.messages + topic.retained_count + topic.delayed_count,
            known.bytes + topic.stored_bytes,
            known.links if links.issubset(known.links) else tuple(sorted(links.union(known.links))),
        )


def load_of(state: State, topics: Collection[TopicState]) -> Load:
    return Load(
        sum(topic.stored_bytes for topic in topics),
        len(topics),
        sum(topic.delayed_count for topic in topics),
        sum(topic.held_count.value for topic in topics),
        sum(state.dedupe.count(topic.number) for topic in topics) if len(state.dedupe) else 0,
        sum(len(topic.schedules) for topic in topics) if state.schedules.count else 0,
    )


def shards_with_prefixes(directory: Directory, prefixes: Collection[str]) -> list[Shard]:
    """Returns the shards that may have a topic whose name begins with one of the prefixes."""
    families = directory.homes.matching([prefix + "*" for prefix in prefixes])
    numbers = {directory.homes[family].shard for family in families} | set(map(directory.shard_of, prefixes))
    for prefix in prefixes:
        family = directory.family_of(prefix)
        if directory.family_of(prefix + "x") != family or directory.home(family) is None:
            numbers.add(FIRST)  # The prefix spans families, and those without an entry live in shard 0.
        numbers.add(directory.shard_of(prefix.rpartition(".")[0] or prefix))  # "a.de" also matches "a.dead".
    return [shard for number, shard in directory.shards.items() if number in numbers]


def target_of(state: State, name: str) -> Target:
    topic = state.topics.get(name)
    if topic is None:
        return Target(None, is_ordinary=False)
    attributes = None if topic.sqs is None else dict(topic.sqs.config.attributes)
    return Target(attributes, is_ordinary=not topic.is_dead_letters and not _is_unused(topic))


def crossing_link(state: State, families: Collection[str], family_dots: int) -> tuple[str, str] | None:
    """Returns a topic and its dead-letter topic that would be separated if these families left."""
    for topic in dict.values(state.topics):
        if topic.config.dead_letter_topic or topic.redrive_left or topic.sqs is not None:
            for target in filter(None, _targets(topic)):
                if (family_of(topic.name, family_dots) in families) != (family_of(target, family_dots) in families):
                    return topic.name, target
    return None


def _targets(topic: TopicState) -> Iterator[str]:
    """Yields the topics to which this topic sends dead letters or redrives messages. An unset destination yields ""."""
    yield topic.config.dead_letter_topic
    if topic.redrive_left:  # A redrive continues after its destination has changed its dead-letter topic.
        yield topic.redrive_to
    if topic.sqs is not None:
        yield topic.sqs.config.dead_letter_topic
        yield from (task.destination for task in topic.sqs.tasks if task.status is MoveStatus.RUNNING)


def examine(machine: Machine, families: Collection[str], family_dots: int) -> Examination:
    state = machine.state
    topics = [state.topics[name] for family in families for name in topics_of(state, family)]
    link = crossing_link(state, frozenset(families), family_dots)
    group = _unused_group(state, set(families), family_dots) if all(map(_is_unused, topics)) else ()
    return Examination(link, None if topics or link else (), group, load_of(state, topics), machine.id_index)


def _unused_group(state: State, group: set[str], family_dots: int) -> tuple[str, ...]:
    while (link := crossing_link(state, group, family_dots)) is not None:
        added = {family_of(name, family_dots) for name in link} - group
        group |= added
        topics = (state.topics[name] for family in added for name in topics_of(state, family))
        if len(group) > EXPECTED_MAX or not all(map(_is_unused, topics)):
            return ()
    return tuple(sorted(group))


def check_link(link: tuple[str, str] | None) -> None:
    """Raises: precondition_failed if a topic would be separated from its dead-letter topic."""
    if link is not None:
        text = f"topic {link[0]!r} sends its dead letters to {link[1]!r}; name both families, or neither"
        raise FalconQError("precondition_failed", text)


def _is_unused(topic: TopicState) -> bool:
    return not topic.delayed_count and not any(partition.next_offset for partition in topic.partitions)
