"""A chord over a store in memory, in which each task is killed, or runs again, at every call of that store."""

import itertools
from contextlib import suppress
from types import SimpleNamespace

import pytest
from celery import states

from falconq_cluster.celery.results import chords
from falconq_cluster.celery.results.chords import Chord, Place

IDS = ("a", "b", "c")
RESULTS = list(map(str.upper, IDS))


class Killed(BaseException):
    """The end of a process, which no handler of the chord may see."""


class World:
    """The backend and its store. Time passes only when a task sleeps, and `interrupt` runs before one of the calls."""

    chord_keep_s, chord_renewal_s, topic = 86_400, 3600, "celery.results"

    def __init__(self, monkeypatch):
        self.app, self.store, self.known_members = None, self, {}
        self.values, self.now, self.sent, self.failures = {}, 0.0, [], []
        self.calls_left, self.interrupt = -1, None
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep)
        monkeypatch.setattr(chords, "time", clock)
        monkeypatch.setattr(chords, "map_concurrently", lambda call, names: list(map(call, names)))
        monkeypatch.setattr(chords, "maybe_signature", lambda body, app: body)
        monkeypatch.setattr(chords, "send_body", lambda _app, _body, results: self.sent.append(results))
        Chord(self, "g").begin([SimpleNamespace(id=each) for each in IDS])

    def sleep(self, seconds):
        self.now += seconds
        assert self.now < self.chord_keep_s, "a task waits for ever"

    def _call(self):
        self.calls_left -= 1
        if self.calls_left == -1:
            self.interrupt()

    def _value(self, name):
        value, ends_at = self.values.get(name, (None, 0))
        return value if self.now < ends_at else None

    def get(self, name, _timeout_s=None):
        self._call()
        return self._value(name)

    def get_many(self, names, _timeout_s=None):
        self._call()
        return list(map(self._value, names))

    def set(self, name, value, keep_s, since=None, **_):
        self._call()
        if (ends_at := (self.now if since is None else since) + keep_s) > self.now:
            self.values[name] = value, ends_at

    def set_many(self, entries, since=None, **_):
        for entry in entries:
            self.set(*entry, since=since)

    def delete(self, name):
        self._call()
        self.values.pop(name, None)

    def delete_many(self, names):
        for name in names:
            self.delete(name)

    def claim(self, name, holder, hold_s):
        self._call()
        if is_free := self._value(name) is None:
            self.values[name] = holder, self.now + hold_s
        return is_free

    def add(self, name, value, keep_s):
        return self.claim(name, value, keep_s) or self.get(name) == value

    def get_key_for_chord(self, group_id, key):
        return group_id + key

    def write_part(self, key, state, result):
        if (self.get(key) or {}).get("status") != states.SUCCESS:
            self.set(key, {"status": state, "result": result}, self.chord_keep_s)

    def read_parts(self, keys):
        return list(map(self.get, keys))

    def chord_error_from_stack(self, _callback, exc):
        self.failures.append(str(exc))

    @property
    def parts(self):
        return [name for name in self.values if name.endswith(tuple(f".{each}" for each in IDS))]

    def end(self, task_id):
        Chord(self, "g").note_end(task_id, states.SUCCESS, task_id.upper(), None)

    def take_over(self, task_id):
        Chord(self, "g").take_over(task_id, {"status": states.SUCCESS, "result": task_id.upper()}, None)


def interrupted_runs(monkeypatch, play):
    """Yields a world for each order of the tasks, each task, and each of its calls that `play` interrupts."""
    count = 0
    for order, victim, is_renewal_due in itertools.product(itertools.permutations(IDS), range(len(IDS)), (False, True)):
        for call in itertools.count():
            world = World(monkeypatch)
            for task_id in order[:victim]:
                world.end(task_id)
            world.now += is_renewal_due * (world.chord_renewal_s + 1)
            world.calls_left = call
            play(world, order[victim], order[victim + 1 :])
            if world.calls_left >= 0:
                break
            count += 1
            yield world
    assert count > 300


@pytest.mark.parametrize("recovery", ["end", "take_over"])
@pytest.mark.parametrize("is_prompt", [False, True])
def test_the_body_is_sent_once_unless_its_sender_is_killed_just_after_sending(monkeypatch, recovery, is_prompt):
    def play(world, victim, others):
        def kill():
            world.repeat_count = 0 if "g.ended" in world.values else len(world.sent)
            raise Killed

        world.interrupt = kill
        with suppress(Killed):
            world.end(victim)
        if world.calls_left < 0:
            steps = [(world.end, each) for each in others]
            steps.insert(0 if is_prompt else len(steps), (getattr(world, recovery), victim))
            for act, task_id in steps:
                act(task_id)

    for world in interrupted_runs(monkeypatch, play):
        assert (world.sent, world.failures) == ([RESULTS] * (1 + world.repeat_count), [])
        assert world.parts == []


@pytest.mark.parametrize("repeats", [False, True])
def test_the_body_is_sent_once_wherever_the_other_tasks_overtake_one(monkeypatch, repeats):
    def play(world, slow, others):
        earlier = [each for each in IDS if each != slow and each not in others]
        world.interrupt = lambda: [world.end(each) for each in (*others, *earlier * repeats)]
        world.end(slow)
        if world.calls_left < 0:
            world.end(slow)

    for world in interrupted_runs(monkeypatch, play):
        assert (world.sent, world.failures) == ([RESULTS], [])


@pytest.mark.parametrize("order", list(itertools.permutations(range(len(IDS)))))
def test_a_replacement_with_an_id_of_its_own_takes_the_place_of_its_index(monkeypatch, order):
    world = World(monkeypatch)
    for index in order:
        Chord(world, "g").note_end(
            "own" if index == 1 else IDS[index], states.SUCCESS, RESULTS[index], None, Place(index, has_run=True)
        )
    assert (world.sent, world.failures) == ([RESULTS], [])


def test_a_chord_waits_in_its_queue_for_longer_than_its_expiry(monkeypatch):
    world = World(monkeypatch)
    world.now += 5 * world.chord_keep_s
    for task_id in IDS:
        world.end(task_id)
    assert (world.sent, world.failures) == ([RESULTS], [])


@pytest.mark.parametrize("ended", [IDS[:1], IDS, ("stranger",)])
def test_a_chord_keeps_nothing_beyond_its_expiry_once_a_task_has_ended(monkeypatch, ended):
    world = World(monkeypatch)
    for task_id in ended:
        world.end(task_id)
    assert max(ends_at for _, ends_at in world.values.values()) == world.chord_keep_s


def test_a_chord_sends_or_fails_its_body_wherever_an_outage_outlasts_its_expiry(monkeypatch):
    def play(world, slow, others):
        world.interrupt = lambda: setattr(world, "now", world.now + 2 * world.chord_keep_s)
        world.end(slow)
        if world.calls_left < 0:
            for task_id in others:
                world.end(task_id)

    for world in interrupted_runs(monkeypatch, play):
        assert world.sent or world.failures


def test_a_task_that_has_no_place_in_the_header_fails_the_chord_with_a_reason(monkeypatch):
    world = World(monkeypatch)
    for task_id in ("a", "stranger", "c"):
        world.end(task_id)
    [reason] = world.failures
    assert (world.sent, world.parts, "stranger is not in the header" in reason) == ([], [], True)


def test_the_report_for_a_group_that_was_never_sent_does_not_end_the_chord(monkeypatch):
    world = World(monkeypatch)
    Chord(world, "g").note_end("a group", states.FAILURE, None, None, Place(None, has_run=False))
    assert (world.sent, world.failures) == ([], [])
