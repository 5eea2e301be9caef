"""Celery's result backend on a real node.

Celery's own tests of states and workflows run in `make celery-suites`, and test_celery_kills.py has a large chord.
"""

import contextvars
import multiprocessing
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from typing import Any
from uuid import uuid4

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery, exceptions, states
from celery.app.task import Context
from celery.app.trace import build_tracer
from celery.contrib.testing.mocks import TaskMessage
from celery.worker.request import Request
from kombu import pools

from falconq_cluster.celery.results import chords
from falconq_cluster.celery.results.backend import ResultTooLarge
from falconq_cluster.celery.results.store import Entry
from falconq_cluster.celery.transport.writer import SETTLEMENTS, writer
from falconq_cluster.celery.worker.requests import RequestMixin
from falconq_cluster.client import Client
from falconq_cluster.client.connections.transport import Transport
from falconq_cluster.client.errors import DiskLow, Forbidden, UnknownOutcome
from falconq_cluster.tasks import accepted
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "an-admin-token-for-these-tests"
MakeApp = Callable[..., Any]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN) as node:
        yield node


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.url, token=ADMIN) as client:
        yield client


@pytest.fixture
def host() -> str:
    """Each test has its own virtual host."""
    return uuid4().hex


@pytest.fixture
def make_app(node: Node, host: str) -> Iterator[MakeApp]:
    with ExitStack() as stack:

        def make(token: str = ADMIN, address: str | None = None, **settings: Any) -> Any:
            address = address or node.url.replace("http://", f"falconq://:{token}@") + f"/{host}"
            app = stack.enter_context(Celery(broker=address, backend=address, set_as_current=False))
            app.conf.update(settings)
            stack.callback(app.backend.client.close)
            return app

        yield make
        pools.reset()


@pytest.mark.parametrize("settings", [{}, {"result_compression": "gzip"}])
def test_a_state_replaces_the_last_one_until_it_is_a_success(
    make_app: MakeApp, client: Client, host: str, settings: dict[str, str]
) -> None:
    app, task_id = make_app(**settings), "a long id/?" * 30
    assert app.AsyncResult(task_id).state == states.PENDING
    for state in states.STARTED, "PROGRESS", states.SUCCESS:
        app.backend.store_result(task_id, {"in": state}, state)
        assert app.AsyncResult(task_id).info == {"in": state}
    app.backend.mark_as_failure(task_id, ValueError())
    assert app.AsyncResult(task_id).get(timeout=0) == {"in": states.SUCCESS}
    assert len(client.peek(f"{host}.celery.results").messages) == 1
    assert ADMIN not in app.bugreport()
    assert pickle.loads(pickle.dumps(app.backend)).url == app.backend.url


def test_each_state_has_its_own_expiry(make_app: MakeApp) -> None:
    app = make_app(result_expires=0.1, result_failure_expires=7200)
    app.backend.mark_as_failure("failed", ValueError())
    app.backend.mark_as_done("done", 1)
    wait_for("the result has expired", lambda: app.AsyncResult("done").state == states.PENDING)
    assert app.AsyncResult("failed").state == states.FAILURE


def test_expired_results_claims_and_deletions_free_their_room_beside_results_that_never_expire(
    make_app: MakeApp, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chords, "CLAIM_S", 1.0)
    brief, lasting = make_app(result_expires=2), make_app(result_expires=None)
    brief.backend.mark_as_done("first", 1)
    lasting.backend.mark_as_done("kept", 1)
    lasting.backend.mark_as_started("forgotten")
    lasting.backend.mark_as_done("forgotten", "x" * 100_000)
    lasting.backend.forget("forgotten")
    for number in range(20):
        brief.backend.mark_as_started(f"task{number}")
        brief.backend.mark_as_done(f"task{number}", "x" * 100_000)
    for end in begin_chord(brief, 2):
        end()

    def is_freed() -> bool:
        topic = client.topic(brief.backend.store.topic)
        return (topic.stored_count, topic.delayed_count) == (1, 0) and topic.stored_bytes < 1000

    wait_for("only the result without an expiry is left", is_freed)
    assert brief.AsyncResult("kept").result == 1


def test_an_age_limit_is_removed_only_if_it_would_drop_results(make_app: MakeApp, client: Client, host: str) -> None:
    topic, retention = f"{host}.celery.results", {"ms": 7_200_000, "bytes": 1 << 30}

    def limits() -> dict[str, int]:
        return {name: limit for name, limit in client.topic(topic).settings["retention"].items() if limit}

    client.put_topic(topic, {"retention": retention, "overflow": "drop-oldest"})
    make_app(result_expires=60).backend.mark_as_done("brief", 1)
    make_app(result_expires=None).backend.forget("brief")
    assert limits() == retention
    make_app(result_expires=86_400).backend.mark_as_done("lasting", 1)
    assert limits() == {"bytes": 1 << 30}


def interrupt_write(
    monkeypatch: pytest.MonkeyPatch, part: bytes, meanwhile: Callable[[], object], *, is_applied: bool = False
) -> None:
    """Fails the next publish that contains `part`, and calls `meanwhile` as another process would.

    With `is_applied`, the publish works, but its response is lost and the node forgets its idempotency key.
    """
    real = Transport.ask
    monkeypatch.setattr(accepted, "PAUSE_S_MIN", 0.0)

    def ask(self: Transport, call: Any, timeout_s: float) -> Any:
        if call.method != "POST" or part not in call.body:
            return real(self, call, timeout_s)
        monkeypatch.setattr(Transport, "ask", real)
        if is_applied:
            real(self, replace(call, headers={**call.headers, "Idempotency-Key": uuid4().hex}), timeout_s)
        contextvars.Context().run(meanwhile)
        raise UnknownOutcome("no response") if is_applied else DiskLow("no room")

    monkeypatch.setattr(Transport, "ask", ask)


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize(
    ("waiting", "meanwhile", "kept"),
    [
        (states.RETRY, states.SUCCESS, states.SUCCESS),
        (states.RETRY, states.FAILURE, states.FAILURE),
        (states.STARTED, "PROGRESS", "PROGRESS"),
        (states.FAILURE, states.SUCCESS, states.SUCCESS),
        (states.FAILURE, states.RETRY, states.FAILURE),
        (states.SUCCESS, states.FAILURE, states.SUCCESS),
    ],
)
def test_a_state_that_has_waited_overwrites_only_one_that_says_less(
    make_app: MakeApp, monkeypatch: pytest.MonkeyPatch, waiting: str, meanwhile: str, kept: str, *, is_applied: bool
) -> None:
    backend = make_app().backend

    def store(state: str) -> None:
        backend.store_result("task", ValueError() if state in states.EXCEPTION_STATES else 1, state)

    interrupt_write(monkeypatch, waiting.encode(), lambda: store(meanwhile), is_applied=is_applied)
    with accepted.processing(accepted.AcceptedTask("task")):
        store(waiting)
    assert backend.get_state("task") == kept


def test_a_deletion_that_has_waited_spares_a_newer_state(make_app: MakeApp, monkeypatch: pytest.MonkeyPatch) -> None:
    backend = make_app().backend
    backend.mark_as_started("task")
    interrupt_write(monkeypatch, b"null", lambda: backend.mark_as_done("task", 1), is_applied=True)
    with accepted.processing(accepted.AcceptedTask("another")):
        backend.forget("task")
    assert backend.get_state("task") == states.SUCCESS


def test_a_wait_for_a_result_keeps_its_timeout_inside_a_task(
    make_app: MakeApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("falconq_cluster.celery.results.backend.POLL_S_MIN", 0.05)
    app = make_app(address=f"falconq://127.0.0.1:{free_ports(1)[0]}")
    with accepted.processing(accepted.AcceptedTask("task")), pytest.raises(exceptions.TimeoutError):
        app.ResultSet([app.AsyncResult(name) for name in "ab"]).get(timeout=0.1)


def test_a_result_takes_one_request_to_write_and_one_to_wait_for(make_app: MakeApp, monkeypatch) -> None:
    app, worker, targets, real = make_app(), make_app().backend, [], Transport.ask
    worker.mark_as_done("earlier", 0)

    def ask(self: Transport, call: Any, timeout_s: float) -> Any:
        targets.append(call.target.rpartition("/")[2])
        return real(self, call, timeout_s)

    monkeypatch.setattr(Transport, "ask", ask)
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(app.AsyncResult("task").get, timeout=DEADLINE_SECONDS, interval=DEADLINE_SECONDS)
        wait_for("it waits", lambda: targets)
        worker.mark_as_done("task", 5)
        assert waiting.result() == 5
    assert targets == ["lookup", "messages"]
    values = app.backend.mget([app.backend.get_key_for_task(each) for each in ["task", *map(str, range(149))]])
    assert (len(list(filter(None, values))), len(values), targets[2:]) == (1, 150, ["lookup"] * 2)


def test_another_process_can_undo_no_success(make_app: MakeApp) -> None:
    make_app().backend.mark_as_done("task", 5)
    for store in (lambda backend: backend.mark_as_started("task"), lambda backend: backend.mark_as_done("task", 6)):
        store(make_app().backend)
        assert make_app().backend.get_result("task") == 5


def test_a_consumer_of_the_topic_changes_no_state_and_ends_no_claim(make_app: MakeApp, client: Client) -> None:
    backend = make_app().backend
    backend.mark_as_started("task")
    assert backend.store.claim("claim", "first", 600)
    client.put_consumer(backend.store.topic, "curious")
    assert len(client.pull(backend.store.topic, "curious", count=10)) == 1
    assert not backend.store.claim("claim", "second", 600)
    assert backend.get_state("task") == states.STARTED
    backend.mark_as_done("task", 5)
    assert len(client.pull(backend.store.topic, "curious", count=10)) == 1
    assert backend.get_result("task") == 5
    backend.forget("task")  # Both earlier states are still stored, as after `replaceWithinMs`.
    assert backend.get_state("task") == states.PENDING


def test_a_deleted_topic_returns_with_its_settings(make_app: MakeApp, client: Client) -> None:
    backend = make_app().backend
    backend.mark_as_done("before", 1)
    client.delete_topic(backend.store.topic)
    backend.mark_as_done("after", 2)
    assert (backend.get_result("before"), backend.get_result("after")) == (None, 2)
    assert client.topic(backend.store.topic).settings["autoCreateConsumers"] is False


def test_narrow_tokens_work_or_name_the_missing_role(make_app: MakeApp, client: Client, host: str) -> None:
    topic = f"{host}.celery.results"

    def backend_with(*roles: str) -> Any:
        return make_app(client.create_token(uuid4().hex, [f"{role}:{topic}" for role in roles]).token).backend

    reader, writer = backend_with("consume"), backend_with("consume", "publish")
    assert reader.get_state("task") == states.PENDING
    with pytest.raises(Forbidden, match=f"manage:{topic}"):
        writer.mark_as_done("task", 1)
    client.put_topic(topic)
    writer.mark_as_done("task", 1)
    assert reader.wait_for("task")["result"] == 1
    with pytest.raises(Forbidden, match=f"consume:{topic}"):
        backend_with("publish").wait_for("task")


def test_a_wait_ends_with_its_timeout_during_an_outage(make_app: MakeApp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("falconq_cluster.celery.results.backend.POLL_S_MIN", 0.05)
    app = make_app(address="falconq://:secret@" + ",".join(f"127.0.0.1:{port}" for port in free_ports(2)))
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("task").get(timeout=0.1)
    assert "secret@" not in app.bugreport()


def test_a_group_reports_a_failure_behind_many_waiting_tasks(make_app: MakeApp) -> None:
    app = make_app()
    app.backend.mark_as_failure("90", KeyError("late"))
    with pytest.raises(KeyError, match="late"):
        app.ResultSet([app.AsyncResult(str(number)) for number in range(100)]).get(timeout=DEADLINE_SECONDS)


def begin_chord(app: Any, count: int) -> list[Callable[[], None]]:
    """Returns a function for each task of the header, which ends it as a worker would."""
    body = app.signature("body", task_id="body")
    app.backend.apply_chord(("group", [app.AsyncResult(str(number)) for number in range(count)]), body)

    def end(number: int) -> Callable[[], None]:
        request = Context(id=str(number), group="group", chord=body, ignore_result=number == 0)
        return lambda: app.backend.mark_as_done(request.id, number, request)

    return [end(number) for number in range(count)]


def test_a_chord_begins_with_one_request_and_its_tasks_need_few(make_app: MakeApp, monkeypatch) -> None:
    app, real, calls = make_app(), Transport.ask, []
    for end in begin_chord(app, 1):  # This creates the topics.
        end()

    def ask(self, call, timeout_s):
        if app.backend.store.topic in call.target and "consumers" not in call.target:
            calls.append(call)
        return real(self, call, timeout_s)

    monkeypatch.setattr(Transport, "ask", ask)
    counts = []
    for step in [lambda: None, *begin_chord(app, 3)]:
        step()
        counts.append(len(calls))
        calls.clear()
    assert counts == [1, 6, 4, 10]


def test_a_renewal_that_has_waited_spares_newer_values(make_app: MakeApp, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make_app().backend.store
    entries = [Entry("header", "old", 600), Entry("run", "old", 600)]
    store.set_many(entries)
    interrupt_write(monkeypatch, b"old", lambda: store.set("run", "new", 600))
    with accepted.processing(accepted.AcceptedTask("task")):
        store.set_many(entries, is_renewal=True)
    assert store.get_many(["header", "run"]) == ["old", "new"]


def test_a_repeated_write_of_several_values_stores_those_that_are_missing(make_app: MakeApp, monkeypatch) -> None:
    store, real = make_app().backend.store, Client.publish_batch

    def store_the_first(self, topic, messages, **options):
        monkeypatch.setattr(Client, "publish_batch", real)
        real(self, topic, messages[:1], **options)
        raise DiskLow("no room")

    monkeypatch.setattr(Client, "publish_batch", store_the_first)
    with accepted.processing(accepted.AcceptedTask("task")):
        store.set_many([Entry("header", 1, 600), Entry("run", 2, 600)], since=time.monotonic())
    assert store.get_many(["header", "run"]) == [1, 2]


def test_a_header_that_is_too_large_is_refused_with_the_name_of_its_limit(make_app: MakeApp) -> None:
    app = make_app()
    members = [app.AsyncResult(f"{number:01000}") for number in range(5000)]
    with pytest.raises(exceptions.ChordError, match="batch_bytes_max"):
        app.backend.apply_chord(("group", members), app.signature("body"))
    app.backend.apply_chord(("group", members[:3000]), app.signature("body"))
    app.backend.mark_as_done(members[0].id, 0, Context(id=members[0].id, group="group", chord=app.signature("body")))
    assert len(app.backend.store.get(app.backend.get_key_for_chord("group", ".header"))) == 3000


def test_tasks_that_end_together_and_repeatedly_send_one_body(make_app: MakeApp, client: Client, host: str) -> None:
    app = make_app()
    app.send_task("first")  # Celery creates its pools with the first call, without a lock.
    ends = begin_chord(app, 8)
    for end in ends[:0:-1] * 2:
        end()
    assert client.topic(f"{host}.celery").stored_count == 1
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda end: end(), ends * 2))
    ends[3]()
    [_, body] = client.peek(f"{host}.celery").messages
    assert body.message["headers"]["argsrepr"] == "([0, 1, 2, 3, 4, 5, 6, 7],)"


def test_no_other_task_sends_the_body_while_its_sender_waits_beyond_the_claim(
    make_app: MakeApp, client: Client, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chords, "CLAIM_S", 0.1)
    app = make_app()
    first, last = begin_chord(app, 2)
    first()

    def end_again_after_the_claim() -> None:
        assert app.backend.store.claim("as long as the claim", "here", chords.CLAIM_S)
        wait_for("the claim has expired", lambda: app.backend.store.claim("as long as the claim", "here", 1))
        first()

    interrupt_write(monkeypatch, b"argsrepr", end_again_after_the_claim)
    with accepted.processing(accepted.AcceptedTask("1")):
        last()
    assert client.topic(f"{host}.celery").stored_count == 1


def test_a_redelivered_task_sends_the_body_if_it_died_with_the_claim(
    make_app: MakeApp, client: Client, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chords, "CLAIM_S", 0.3)
    [end] = begin_chord(make_app(), 1)
    with monkeypatch.context() as patch:
        patch.setattr(chords.Chord, "_send", lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            end()
    end()
    assert client.topic(f"{host}.celery").stored_count == 1


@pytest.mark.parametrize(
    ("step", "how"),
    [
        ("note_end", "lost"),
        ("_read_all", "lost"),
        ("_send", "lost"),
        ("_send", "lost without a state"),
        ("note_end", "lost with the state of an earlier chord"),
        ("note_end", "lost with a state that can't be decoded"),
        ("note_end", "deduplicated"),
        ("_send", "deduplicated"),
    ],
)
def test_the_main_process_sends_the_body_at_once_if_the_last_task_has_died_after_its_work(
    make_app: MakeApp, client: Client, host: str, monkeypatch: pytest.MonkeyPatch, step: str, how: str
) -> None:
    is_skipped = how == "deduplicated"  # Celery skips a task that has succeeded only with both settings.
    app = make_app(worker_deduplicate_successful_tasks=is_skipped, task_acks_late=is_skipped)

    @app.task(shared=False, ignore_result=how == "lost without a state")
    def task() -> int:
        return 1

    body = app.signature("body", task_id="body")
    first, _ = begin_chord(app, 2)
    first()
    if "earlier" in how:
        app.backend.mark_as_done("1", "stale", Context(id="1", group="earlier"))
    message = TaskMessage(task.name, "1", group="group")
    message.payload = (), {}, {"chord": body}
    delattr(message, SETTLEMENTS)  # A mock has every attribute.
    message.delivery_info = {"redelivered": how == "deduplicated"}
    request = type("WorkersRequest", (RequestMixin, Request), {})(message, app=app, task=task)
    with monkeypatch.context() as patch:
        patch.setattr(chords.Chord, step, lambda *_: sys.exit())
        with pytest.raises(SystemExit):
            app.backend.mark_as_done("1", 1, Context(id="1", group="group", chord=body), not task.ignore_result)
    if "decoded" in how:
        app.backend.set(app.backend.get_key_for_task("1"), "{")
    monkeypatch.setattr(chords, "CLAIM_POLL_S", None)  # A wait for the dead process's claim would raise.
    if how == "deduplicated":
        request.on_success((0, None, 0))
    else:
        try:
            raise exceptions.WorkerLostError
        except exceptions.WorkerLostError:
            request.on_failure(ExceptionInfo())
    writer().serve(lambda: not writer().writes, DEADLINE_SECONDS)
    if "earlier" in how or "decoded" in how:
        with pytest.raises(exceptions.ChordError, match="earlier use of its id" if "earlier" in how else "DecodeError"):
            app.AsyncResult("body").get(timeout=0)
        return
    [sent] = client.peek(f"{host}.celery").messages
    assert sent.message["headers"]["argsrepr"] == "([0, 1],)"


def test_a_chord_refuses_tasks_that_share_an_id(make_app: MakeApp) -> None:
    app = make_app()
    with pytest.raises(exceptions.ChordError, match="several tasks of the header have the id twin"):
        app.backend.apply_chord(("group", [app.AsyncResult("twin")] * 2), app.signature("body"))


def test_a_chord_gets_results_that_were_forgotten(make_app: MakeApp, client: Client, host: str) -> None:
    app = make_app()
    ends = begin_chord(app, 3)
    for number in 1, 2:
        ends[number]()
        for _ in range(2):
            app.AsyncResult(str(number)).forget()
        assert app.AsyncResult(str(number)).state == states.PENDING
    ends[0]()
    [body] = client.peek(f"{host}.celery").messages
    assert body.message["headers"]["argsrepr"] == "([0, 1, 2],)"


def test_a_chord_waits_for_tasks_whose_states_are_from_an_earlier_run_or_are_set_early(
    make_app: MakeApp, client: Client, host: str
) -> None:
    app = make_app()
    for end in begin_chord(app, 3):
        end()
    first, second, third = begin_chord(app, 3)
    first()
    second()
    app.backend.forget("2")
    app.backend.mark_as_revoked("2")
    first()
    assert client.topic(f"{host}.celery").stored_count == 1
    third()
    assert [each.message["headers"]["argsrepr"] for each in client.peek(f"{host}.celery").messages] == [
        "([0, 1, 2],)"
    ] * 2


def test_a_chord_gets_the_first_success_of_a_repeated_task(make_app: MakeApp, client: Client, host: str) -> None:
    app = make_app()
    first, last = begin_chord(app, 2)
    request = Context(id="0", group="group", chord=app.signature("body"))
    first()
    app.backend.mark_as_done("0", "again", request)
    app.backend.mark_as_failure("0", ValueError(), request=request)
    last()
    [body] = client.peek(f"{host}.celery").messages
    assert body.message["headers"]["argsrepr"] == "([0, 1],)"


@pytest.mark.parametrize("cause", ["an inner chord fails", "its chain fails", "its chain is revoked"])
def test_a_chord_fails_if_a_task_will_never_be_sent(make_app: MakeApp, cause: str) -> None:
    app = make_app()
    first, _ = begin_chord(app, 2)
    first()
    unsent = app.signature("unsent", task_id="1", group_id="group", chord=app.signature("body", task_id="body"))
    app.backend.mark_as_revoked("1")  # Celery takes this state for proof that the chord knows.
    if cause == "an inner chord fails":
        app.backend.apply_chord(("inner", [app.AsyncResult("earlier")]), unsent)
        app.backend.mark_as_failure("earlier", ValueError(), request=Context(id="earlier", group="inner", chord=unsent))
    elif cause == "its chain fails":
        app.backend.mark_as_failure("earlier", ValueError(), request=Context(id="earlier", chain=[unsent]))
    else:
        app.backend.mark_as_revoked("earlier", request=Context(id="earlier", chain=[unsent]))
    with pytest.raises(exceptions.ChordError, match="Dependency 1 raised"):
        app.AsyncResult("body").get(timeout=0)


def test_a_chord_fails_if_a_result_can_be_written_but_not_read(make_app: MakeApp) -> None:
    app = make_app()
    first, _ = begin_chord(app, 2)
    request = Context(id="1", group="group", chord=app.signature("body", task_id="body"))
    app.backend.mark_as_done("1", {"__type__": "cat", "__value__": 1}, request=request)
    first()
    with pytest.raises(exceptions.ChordError, match="Dependency 1 raised"):
        app.AsyncResult("body").get(timeout=0)


def test_a_soft_time_limit_does_not_fail_a_task_that_is_joining_its_chord(
    make_app: MakeApp, client: Client, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        monkeypatch.undo()
        raise exceptions.SoftTimeLimitExceeded

    [end] = begin_chord(make_app(), 1)
    monkeypatch.setattr(chords.Chord, "_read_all", interrupt)
    end()
    assert client.topic(f"{host}.celery").stored_count == 1


@pytest.mark.parametrize("expires", [None, 3600])
def test_a_chord_deletes_its_copies_of_the_results_when_it_ends(
    make_app: MakeApp, client: Client, host: str, monkeypatch: pytest.MonkeyPatch, expires: int | None
) -> None:
    monkeypatch.setattr("falconq_cluster.celery.results.store.KEYS_MAX", 2)
    app = make_app(result_expires=expires)
    ends = begin_chord(app, 3)
    for _ in range(2):
        for end in ends:
            end()
        for task_id in "012":
            app.AsyncResult(task_id).forget()
        assert "SUCCESS" not in str([each.message for each in client.peek(app.backend.store.topic, count=100).messages])
    assert client.topic(f"{host}.celery").stored_count == 1


def test_a_deletion_of_many_values_restores_a_deleted_topic_with_its_settings(
    make_app: MakeApp, client: Client
) -> None:
    store = make_app().backend.store
    store.set("part", "here", None)
    client.delete_topic(store.topic)
    store.delete_many(["part"])
    assert client.topic(store.topic).settings["levels"] == ["result"]


def test_a_thread_reads_a_group_after_the_main_thread_has_ended(make_app: MakeApp) -> None:
    backend = make_app().backend
    for name in "ab":
        backend.mark_as_done(name, name)
    program = """
import sys, threading, celery
app = celery.Celery(backend=sys.argv[1])
group = app.ResultSet([app.AsyncResult(name) for name in "ab"])
threading.Thread(target=lambda: (threading.main_thread().join(), print(*group.get()))).start()
"""
    assert subprocess.check_output([sys.executable, "-c", program, backend.url], timeout=DEADLINE_SECONDS) == b"a b\n"


def test_a_chord_that_makes_progress_outlives_its_expiry(make_app: MakeApp, client: Client, host: str) -> None:
    app = make_app(result_expires=3)
    ends, store = begin_chord(app, 60), app.backend.store
    ends.pop(1)()
    app.AsyncResult("1").forget()
    ends.pop(1)()
    store.set("as old as the first results", "here", app.backend.chord_keep_s)
    while store.get("as old as the first results"):
        ends.pop(0)()
        store.set("pause", "here", 0.3)
        wait_for("the pause is over", lambda: not store.get("pause"))
    assert app.AsyncResult("1").state == states.PENDING
    for end in [*ends, ends[-1]]:
        end()
    [body] = client.peek(f"{host}.celery").messages
    assert body.message["headers"]["argsrepr"] == f"({list(range(60))},)"


def test_a_queued_chord_outlives_the_parts_of_earlier_ones(make_app: MakeApp, client: Client, host: str) -> None:
    app = make_app(result_expires=2)
    ends, store = begin_chord(app, 2), app.backend.store
    store.set("a part of an earlier chord", "here", app.backend.chord_keep_s)
    wait_for("the part has expired", lambda: not store.get("a part of an earlier chord"))
    for end in ends:
        end()
    [body] = client.peek(f"{host}.celery").messages
    assert body.message["headers"]["argsrepr"] == "([0, 1],)"


def test_a_renewal_that_overlaps_the_end_of_a_chord_does_not_reopen_it(
    make_app: MakeApp, client: Client, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chords, "CLAIM_S", 0.3)
    app = make_app()
    first, last = begin_chord(app, 2)
    app.backend.store.delete(app.backend.get_key_for_chord("group", ".fresh"))
    monkeypatch.setattr(chords, "map_concurrently", lambda *_: last())
    first()
    assert client.topic(f"{host}.celery").stored_count == 1
    last()  # Its own claim would soon let it send another body.
    assert client.topic(f"{host}.celery").stored_count == 1


def test_a_renewal_that_overlaps_the_next_start_of_a_chord_does_not_undo_it(
    make_app: MakeApp, client: Client, host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = make_app()
    app.send_task("first")
    first, second, third = begin_chord(app, 3)
    app.backend.store.delete(app.backend.get_key_for_chord("group", ".fresh"))
    monkeypatch.setattr(chords, "map_concurrently", lambda *_: begin_chord(app, 3))
    first()
    second()
    third()
    assert client.topic(f"{host}.celery").stored_count == 1
    first()
    assert client.topic(f"{host}.celery").stored_count == 2


def test_an_expired_chord_fails_its_body(make_app: MakeApp, client: Client) -> None:
    app = make_app()
    ends = begin_chord(app, 2)
    client.purge_topic(app.backend.store.topic)
    ends[1]()
    with pytest.raises(exceptions.ChordError, match="result_chord_expires"):
        app.AsyncResult("body").get(timeout=0)


@pytest.mark.parametrize("fails", [False, True])
def test_a_result_or_error_that_is_too_large_fails_its_task_and_chord(make_app: MakeApp, *, fails: bool) -> None:
    app = make_app()

    @app.task(shared=False)
    def large() -> str:
        if fails:
            raise ValueError("x" * 1_100_000)
        return "x" * 1_100_000

    body = app.signature("body", task_id="body")
    app.backend.apply_chord(("group", [app.AsyncResult("task")]), body)
    run_as_worker = build_tracer(large.name, large, app=app)
    run_as_worker("task", (), {}, {"id": "task", "group": "group", "chord": body})
    with pytest.raises(ResultTooLarge, match="raised ValueError.'xxx.*body_bytes_max" if fails else "body_bytes_max"):
        app.AsyncResult("task").get(timeout=0)
    with pytest.raises(exceptions.ChordError, match="ResultTooLarge"):
        app.AsyncResult("body").get(timeout=0)


@pytest.mark.parametrize("extra", ["tasks", "group", "arguments"])
def test_a_small_result_is_stored_however_much_celery_adds_to_it(make_app: MakeApp, extra: str) -> None:
    app = make_app(result_extended=True)
    started = [app.AsyncResult(f"{number:1000}") for number in range(1100)]
    children = {"tasks": started, "group": [started[0], app.GroupResult("group", started)], "arguments": started[:1]}
    request = Context(id="task", args=["x" * 1_100_000] if extra == "arguments" else [])
    request.children.extend(children[extra])
    app.backend.mark_as_done("task", "sent", request)
    assert app.AsyncResult("task").get(timeout=0) == "sent"
    assert app.AsyncResult("task").children == (started[-10:] if extra == "tasks" else started[:1])


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_forked_process_reads_beside_its_parent(make_app: MakeApp) -> None:
    backend = make_app().backend
    for name in "parent", "child":
        backend.mark_as_done(name, name)

    def read(name: str) -> None:
        for _ in range(20):
            assert [backend.decode(each)["result"] for each in backend.mget([backend.get_key_for_task(name)] * 2)] == [
                name
            ] * 2

    read("parent")
    child = multiprocessing.get_context("fork").Process(target=read, args=("child",), daemon=True)
    child.start()
    read("parent")
    child.join(DEADLINE_SECONDS)
    assert child.exitcode == 0


def test_a_state_of_retry_that_lands_after_the_success_of_the_retry_does_not_stay(make_app: MakeApp) -> None:
    backend = make_app().backend
    backend.store_result("task", None, states.STARTED)
    write = backend._write_meta

    def succeed_first(*args: Any) -> None:
        backend._write_meta = write
        backend.mark_as_done("task", 7, Context(retries=1))
        write(*args)

    backend._write_meta = succeed_first
    backend.mark_as_retry("task", ValueError())
    assert backend.app.AsyncResult("task").get(timeout=0) == 7
    backend.forget("task")
    backend.mark_as_retry("task", ValueError())
    assert backend.app.AsyncResult("task").state == states.RETRY


@pytest.mark.parametrize("end", sorted(states.READY_STATES))
@pytest.mark.parametrize("ends_before", ["mark_as_retry", "_write_meta"])
def test_a_late_state_of_retry_hides_no_end_but_that_of_an_earlier_use_of_the_id(
    make_app: MakeApp, end: str, ends_before: str
) -> None:
    app, other = make_app(), make_app().backend
    go_on = getattr(app.backend, ends_before)

    @app.task(bind=True, shared=False, lazy=False)
    def retries(self: Any) -> None:
        raise self.retry(countdown=0)

    def end_first(*args: Any, **kwargs: Any) -> None:
        delattr(app.backend, ends_before)
        other.store_result("task", 7 if end == states.SUCCESS else ValueError(), end, request=Context(retries=1))
        go_on(*args, **kwargs)

    setattr(app.backend, ends_before, end_first)
    for expected in end, end if end == states.SUCCESS else states.RETRY:
        build_tracer(retries.name, retries, app=app)("task", (), {}, {"id": "task"})
        assert other.get_state("task") == expected


def test_on_message_gets_each_state_of_a_single_task(make_app: MakeApp) -> None:
    app, seen = make_app(), []
    later = iter([("PROGRESS", 2), (states.SUCCESS, 3)])

    def note(meta: dict[str, Any]) -> None:
        seen.append((meta["status"], meta["result"]))
        if step := next(later, None):
            app.backend.store_result("task", step[1], step[0])

    app.backend.store_result("task", 1, "PROGRESS")
    assert app.AsyncResult("task").get(on_message=note, timeout=DEADLINE_SECONDS) == 3
    assert seen == [("PROGRESS", 1), ("PROGRESS", 2), (states.SUCCESS, 3)]
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("unknown").get(on_message=note, timeout=0.1)


def test_an_expiry_may_be_text_from_the_environment(make_app: MakeApp) -> None:
    app = make_app(result_expires="3600")
    app.backend.mark_as_done("task", 1)
    assert (app.backend.expires, app.AsyncResult("task").get(timeout=0)) == (3600, 1)


def test_addresses_with_a_semicolon_are_refused_without_showing_their_tokens(node: Node) -> None:
    address = node.url.replace("http://", f"falconq://:{ADMIN}@") + "/shop;falconq://:secret@other/shop"
    with Celery(backend=address, set_as_current=False) as app, pytest.raises(ValueError, match="commas") as refusal:
        app.backend.mark_as_done("task", 1)
    assert (ADMIN in str(refusal.value), "secret" in str(refusal.value)) == (False, False)
