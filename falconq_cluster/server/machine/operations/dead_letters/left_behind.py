"""The dead letters that a deleted topic leaves behind stay stored, but belong to no later topic of its name.

Rules:
- A dead letter is left behind if the id of its failed message is older than the topic that it names. Lists and
  redrives ask this of each letter, so it also holds in a dead-letter topic that several topics share.
- A dead-letter topic that the deleted topic had to itself also counts these letters, so that they count toward neither
  the successor's dead jobs nor its limits. They are its oldest, so retention and purges are taken to remove them first.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.format.topic_rows import LeftBehind
from falconq_cluster.server.machine.operations.work_queues import dead_letters_of
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import dead_letter_topic
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import LEFT_BEHIND_VERSION

_INDEX_DIGITS_MAX = 19


def is_left_behind(origin: TopicState | None, failed_id: str) -> bool:
    """Whether the message with this id, from a letter's header, has died in an earlier topic of `origin`'s name."""
    index = failed_id.partition(".")[0]
    is_number = index.isascii() and index.isdigit() and len(index) < _INDEX_DIGITS_MAX
    return origin is not None and is_number and int(index) < origin.created_index


def sharer_of(state: State, topic: TopicState, letters: TopicState) -> str | None:
    """Returns the name of another topic that sends its dead letters to `letters` too."""
    for name in state.topics.sorted_names:
        other = state.topics[name]
        if other is not topic and not other.is_dead_letters and dead_letter_topic(name, other.config) == letters.name:
            return name
    return None


def leave_behind(tx: Transaction, topic: TopicState) -> None:
    """Notes that a later topic of this name owns none of the letters that are now in the topic's dead-letter topic."""
    letters = dead_letters_of(tx.state, topic)
    if letters is None or not letters.retained_count or tx.state.cluster.version < LEFT_BEHIND_VERSION:
        return
    if sharer_of(tx.state, topic, letters) is None:
        letters.left_behind = LeftBehind(topic.name, tx.id_index, letters.appended[0])
        tx.topic_changed(letters)


def left_behind_count(letters: TopicState, name: str) -> int:
    """Returns how many letters of this dead-letter topic belong to deleted topics of this name."""
    left = letters.left_behind
    if left is None or left.topic != name:
        return 0
    live_count = letters.retained_count - letters.tombstone_count
    gone_count = letters.appended[0] - live_count
    return min(max(left.gone_count - gone_count, 0), live_count)


def note_other_gone(tx: Transaction, letters: TopicState) -> None:
    """Notes that a message leaves the dead-letter topic, and that as many letters as before stay left behind."""
    left = letters.left_behind
    if left is not None:
        letters.left_behind = replace(left, gone_count=left.gone_count + 1)
        tx.topic_changed(letters)
