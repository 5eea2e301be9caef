"""Topics of different dedupe windows, which are changed, against a model of what was promised."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from falconq_cluster.common.idempotency import GENERATED_KEY_PREFIX
from falconq_cluster.server.machine.commands.append import Appended, DedupeId, Duplicate
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import AnyOperation, Result
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, DeleteTopic, EraseDeleted, SetTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DedupeRow
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.state.dedupe_table import GENERATIONS_MAX
from falconq_cluster.server.machine.stored_settings import DEDUPE_WINDOW_MS, TopicSettings
from tests.unit.server.machine.deduplication import code_of
from tests.unit.server.machine.helpers import Node, append


class TopicsAndWindows(RuleBasedStateMachine):
    """What was promised at each append, and two nodes, of which one restarts before each entry."""

    limits = MachineLimits(dedupe_per_topic_max=3, dedupe_max=5, trim_keys_max=3)
    topics = ("t", "u", "v")

    @initialize()
    def start(self) -> None:
        self.node, self.restarting = Node(self.limits), Node(self.limits)
        self.windows: dict[str, int] = {}
        self.promised: dict[tuple[str, str], tuple[int, int]] = {}
        """(topic, name) -> (until when it is known, the producer's last sequence)."""

    def send(self, operation: AnyOperation) -> Result:
        applied = self.node.command(operation)
        self.restarting.reload()
        assert self.restarting.apply(self.node.entries[-1]) == applied
        now_ms = self.node.elapsed_ms
        self.promised = {name: known for name, known in self.promised.items() if known[0] > now_ms}
        return applied.results[0]

    topic = st.sampled_from(topics)

    @rule(topic=topic, window_ms=st.sampled_from([1000, 2500, 7000]))
    def window_changes(self, topic: str, window_ms: int) -> None:
        given = TopicSettings(dedupe_window_ms=window_ms)
        self.send(SetTopic(0, topic, ANY_VERSION, is_change=False, given=given))
        self.windows[topic] = window_ms

    @rule(
        topic=topic, name=st.sampled_from([GENERATED_KEY_PREFIX + each for each in "abcd"]), sequence=st.integers(0, 3)
    )
    def publish(self, topic: str, name: str, sequence: int) -> None:
        now_ms, of = self.node.elapsed_ms, (topic, f"{name}{sequence > 0}")
        until_ms, last = self.promised.get(of, (0, 0))
        if until_ms <= now_ms:
            until_ms = last = 0
        result = self.send(operation := append("m", topic=topic, dedupe_id=DedupeId(name, sequence)))
        if isinstance(result, Refused) and result.code == "dedupe_full" and self.has_room(topic):
            # A publish drops only one generation that is over, and the end of its entry drops further ones.
            assert result.details["retryAfterMs"] == 0
            result = self.send(operation)
            assert isinstance(result, Appended)
        if until_ms and sequence <= last:
            assert isinstance(result, Duplicate)
        elif sequence and sequence != last + 1:
            assert code_of(result) == "sequence_gap"
        elif isinstance(result, Appended):
            until_ms = max(until_ms, now_ms + self.windows.setdefault(topic, DEDUPE_WINDOW_MS))
            self.promised[of] = (until_ms, sequence)
        else:
            assert code_of(result) == "dedupe_full"
            assert not until_ms

    def has_room(self, topic: str) -> bool:
        """A topic has its own limit, and no more than is left for all others."""
        table, known = self.node.machine.state.dedupe, self.node.machine.state.topics.get(topic)
        own = 0 if known is None else table.count(known.number)
        return own < min(3, 5 - len(table))

    @rule(topic=topic)
    def delete(self, topic: str) -> None:
        self.send(DeleteTopic(0, topic, ANY_VERSION))
        self.windows.pop(topic, None)
        self.promised = {of: known for of, known in self.promised.items() if of[0] != topic}

    @rule()
    def trim(self) -> None:
        self.send(EraseDeleted())

    @rule(step_ms=st.sampled_from([1, 500, 1000, 3000]))
    def time_passes(self, step_ms: int) -> None:
        self.node.now_ms += step_ms

    @rule(step_ms=st.sampled_from([500, 7000, 3_600_000]))
    def log_time_steps(self, step_ms: int) -> None:
        self.node.step(step_ms)

    @invariant()
    def nothing_is_forgotten_early_and_nothing_is_kept_that_no_row_holds(self) -> None:
        table, topics = self.node.machine.state.dedupe, self.node.machine.state.topics
        names = {topic.number: topic.name for topic in topics.values()}
        found: dict[tuple[str, str], int] = {}
        kept = {(of, each.number): each for of in names for each in table.generations(of)}
        for key, value in self.node.everything():
            if key[:1] == keys.DEDUPE:
                topic, generation = int.from_bytes(key[1:9], "big"), int.from_bytes(key[9:17], "big")
                row, holder = decode_row(value, DedupeRow), kept.get((topic, generation))
                if row.until_ms > self.node.elapsed_ms and topic in names:
                    assert holder is not None
                    assert holder.until_ms >= row.until_ms
                    assert (names[topic], f"{key[18:].decode()}{row.sequence > 0}") not in found
                    found[names[topic], f"{key[18:].decode()}{row.sequence > 0}"] = row.until_ms
        now_ms = self.node.elapsed_ms
        assert found == {of: until_ms for of, (until_ms, _) in self.promised.items() if until_ms > now_ms}
        assert len(found) <= len(table) <= self.limits.dedupe_max
        assert all(len(table.generations(number)) <= GENERATIONS_MAX for number in names)

    def teardown(self) -> None:
        assert self.node.machine.digest == self.restarting.machine.digest
        assert self.node.everything() == self.restarting.everything()


TestTopicsAndWindows = TopicsAndWindows.TestCase


def test_a_publish_that_needs_two_generations_dropped_passes_at_its_first_retry():
    run = TopicsAndWindows()
    run.start()
    for topic in ("t", "v"):
        run.window_changes(topic, 1000)
    for topic, sequence in (("u", 0), ("t", 0), ("u", 1), ("v", 0)):
        run.publish(topic, "a", sequence)
    run.time_passes(3000)
    entry_count = len(run.node.entries)
    run.publish("u", "b", 0)
    assert len(run.node.entries) == entry_count + 2
    assert ("u", "bFalse") in run.promised
