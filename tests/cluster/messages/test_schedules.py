"""Schedules on real nodes: their runs, their requests, and the tools that declare them."""

import asyncio
import json
import subprocess
import sys
import time
from datetime import UTC, datetime

import pytest
from celery import Celery, chain
from kombu import pools
from msgspec import Raw

from falconq_cluster.celery.schedules import put_schedule
from falconq_cluster.celery.transport.channel import payload_of
from falconq_cluster.client import Client
from falconq_cluster.client.errors import (
    BadRequest,
    BodyTooLarge,
    Forbidden,
    KeyReused,
    Overloaded,
    QuotaExceeded,
    ScheduleNotFound,
    TopicFull,
    TopicNotFound,
    UnknownPartition,
    UnknownPriority,
)
from tests.cluster.support.faketime import faketime_library
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node, free_ports, node_environment
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.single import single_node
from tests.cluster.support.timed_scenarios import client_of, ms_of, runs_across_a_killed_leader
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.history import RELEASE_0_3_0, RELEASE_0_8_0

ADMIN = "an-admin-token-that-is-long-enough"
RARELY = {"cron": "0 0 29 2 *"}
SCHEDULED_AT = "falconq-scheduled-at"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("schedules")) as started:
        yield started


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


@pytest.fixture
def topic(client, request):
    name = request.node.originalname[-60:]
    client.put_topic(name)
    yield name
    client.delete_topic(name)


def test_each_run_publishes_the_message_with_its_time(client, topic):
    options = {"priority": "high", "partition_key": "acme", "headers": {"kind": "tick"}}
    first_ms = ms_of(client.put_schedule(topic, "tick", Raw(b'{"price": 19.90}'), every_ms=1000, **options).next_run_at)
    first, second = (client.pull(topic, "c", count=1, wait_ms=20_000)[0] for _ in range(2))
    assert (first.raw, first.priority, first.partition_key) == (b'{"price": 19.90}', "high", "acme")
    assert first.header("kind") == "tick"
    assert [ms_of(each.header(SCHEDULED_AT)) - first_ms for each in (first, second)] == [0, 1000]
    assert ms_of(first.timestamp) >= first_ms
    paused = client.pause_schedule(topic, "tick")
    assert (paused.next_run_at, paused.last_run.outcome) == (None, "published")
    assert client.put_schedule(topic, "tick", "other", every_ms=1000).paused
    assert paused.runs["published"] == client.topic(topic).stored_count
    assert (ms_of(client.resume_schedule(topic, "tick").next_run_at) - first_ms) % 1000 == 0


def test_only_another_timing_shifts_the_next_run(client, topic):
    first = client.put_schedule(topic, "s", "a", every_ms=3_600_000)
    assert client.put_schedule(topic, "s", "a", every_ms=3_600_000) == first
    ran = client.run_schedule(topic, "s", idempotency_key="once")
    assert client.run_schedule(topic, "s", idempotency_key="once") == ran
    client.put_schedule(topic, "other", "a", **RARELY)
    with pytest.raises(KeyReused):
        client.run_schedule(topic, "other", idempotency_key="once")
    assert [each.id for each in client.peek(topic).messages] == [ran.last_run.id]
    assert ran.next_run_at == client.put_schedule(topic, "s", "b", every_ms=3_600_000).next_run_at == first.next_run_at
    assert client.put_schedule(topic, "s", "b", **RARELY).next_run_at.endswith("-02-29T00:00:00.000Z")


def test_a_run_is_skipped_while_the_previous_message_is_unsettled(client, topic):
    client.put_schedule(topic, "s", "job", every_ms=1000, skip_if_unsettled=True)
    [first] = client.pull(topic, "c", wait_ms=20_000, lease_ms=600_000)
    wait_for("a run is skipped", lambda: client.schedule(topic, "s").runs["skipped"])
    assert client.topic(topic).stored_count == 1
    first.ack()
    assert client.pull(topic, "c", wait_ms=20_000)


def test_a_refused_run_is_visible_and_counted(node, client, topic):
    client.put_topic(topic, {"retention": {"messages": 1}, "overflow": "reject"})
    client.publish(topic, "fills it")
    client.put_schedule(topic, "s", "job", every_ms=1000)
    wait_for("a run is refused", lambda: client.schedule(topic, "s").runs["refused"])
    assert client.schedule(topic, "s").last_run.error == "topic_full"
    assert "schedule_run_refused" in node.log_tail()
    with pytest.raises(TopicFull):
        client.within(0.9).run_schedule(topic, "s")


@pytest.mark.parametrize(
    ("options", "error", "cause"),
    [
        ({"cron": "0 25 * * *"}, BadRequest, "'25' as its hour"),
        ({"cron": "0 0 31 4 *"}, BadRequest, "never comes"),
        ({"cron": "@daily", "time_zone": "Berlin"}, BadRequest, "time zone 'Berlin'"),
        ({"cron": "@daily", "time_zone": "Europe/__init__/x"}, BadRequest, "is not known"),
        ({}, BadRequest, "either 'cron' or 'everyMs'"),
        ({"every_ms": 999}, BadRequest, "everyMs"),
        ({"every_ms": 1000, "time_zone": "UTC"}, BadRequest, "only to 'cron'"),
        (RARELY | {"headers": {SCHEDULED_AT: "now"}}, BadRequest, SCHEDULED_AT),
        (RARELY | {"priority": "urgent"}, UnknownPriority, "urgent"),
        (RARELY | {"partition": 1}, UnknownPartition, "not 1"),
        (RARELY | {"headers": dict.fromkeys("abcdefghijklmnopq", "x" * 4000)}, BodyTooLarge, "schedule_bytes_max"),
    ],
    ids=range(11),
)
def test_a_bad_schedule_is_refused_with_the_cause(client, topic, options, error, cause):
    with pytest.raises(error, match=cause):
        client.put_schedule(topic, "s", "job", **options)
    assert client.schedules(topic) == []


def test_schedules_are_listed_in_pages_and_end_with_their_topic(client, topic):
    for name in "cab":
        client.put_schedule(topic, name, name, **RARELY)
    assert [each.schedule for each in client.schedules(topic, count=2)] == ["a", "b"]
    assert [each.message for each in client.schedules(topic, after="b")] == ["c"]
    client.delete_schedule(topic, "a")
    with pytest.raises(ScheduleNotFound):
        client.schedule(topic, "a")
    client.delete_topic(topic)
    with pytest.raises(TopicNotFound):
        client.schedules(topic, fresh=True)
    client.put_topic(topic)
    assert client.schedules(topic) == []


def test_the_command_line_and_apply_declare_schedules(node, client, topic):
    def falconq(*words, typed="", code=0):
        done = Cluster.cli(*words, "--url", node.url, typed=typed)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    falconq("schedule", "set", topic, "s", '{"n": 1.50}', "--every", "1h", "--priority", "high")
    assert "every 1:00:00" in falconq("schedule", "list", topic)
    assert '{"n": 1.50}'.replace(" ", "") in falconq("schedule", "show", topic, "s")
    message = "{n: 2, id: '010', tags: [on, true, null]}"
    file = f"topics: {{{topic}: {{schedules: {{s: {{cron: '0 0 29 2 *', ttlMs: 1m, message: {message}}}}}}}}}"
    assert 'priority: "high" -> null' in falconq("apply", "-f", "-", "--yes", typed=file)
    found = client.schedule(topic, "s")
    assert (found.message, found.ttl_ms) == ({"n": 2, "id": "010", "tags": ["on", True, None]}, 60_000)
    result, warning = falconq("apply", "-f", "-", "--dry-run", typed=file).splitlines()
    assert (result, "'on' is sent as text" in warning) == ("no changes", True)
    assert "never comes" in falconq("apply", "-f", "-", "--yes", typed=file.replace("29 2", "30 2"), code=2)


def test_each_run_of_a_celery_task_has_its_own_id_which_a_redelivery_keeps(node, client):
    with Celery(broker=node.url.replace("http", "falconq"), set_as_current=False) as app:

        @app.task(shared=False)
        def add(a, b):
            return a + b

        put_schedule("sum", add.s(2, 3).set(queue="periodic", priority=9), **RARELY)
        declared = client.schedule("periodic", "sum")
        put_schedule("sum", add.s(2, 3).set(queue="periodic", priority=9), **RARELY)
        assert client.schedule("periodic", "sum") == declared
        with pytest.raises(ValueError, match="chain"):
            put_schedule("both", chain(add.s(1, 2), add.s(3)), **RARELY)
        pools.reset()
    for _ in range(2):
        client.run_schedule("periodic", "sum")
    first, second = client.pull("periodic", "celery", count=2)
    first.nack(delay_ms=0)
    [again] = client.pull("periodic", "celery", wait_ms=20_000)
    tasks = [payload_of(each, "periodic") for each in (first, again, second)]
    ids = [task["headers"]["id"] for task in tasks]
    assert ids[0] == ids[1] != ids[2]
    assert (first.priority, json.loads(tasks[0]["body"])[0]) == ("9", [2, 3])


def test_a_step_beyond_its_field_is_refused(node, client, topic):
    with pytest.raises(BadRequest, match="everyMs"):
        client.put_schedule(topic, "s", "job", cron="*/90 * * * SAT-SUN")
    client.put_schedule(topic, "s", "job", cron="*/60 */24 */31 */12 */7")
    done = Cluster.cli("schedule", "set", topic, "s", "job", "--cron", "0 */36 * * *", "--url", node.url)
    assert (done.returncode, done.stderr.count("everyMs")) == (65, 1)


@pytest.mark.usefixtures("client_for_any_release")
def test_a_stored_schedule_keeps_a_step_beyond_its_field(tmp_path):
    node = Node("n1", tmp_path, *free_ports(2))
    node.start(**earlier_release(RELEASE_0_8_0, tmp_path).environment)
    try:
        with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
            client.put_topic("t")
            client.put_schedule("t", "s", "old", cron="*/90 * * * *")
            node.kill()
            node.start()
            client.pause_schedule("t", "s")
            client.resume_schedule("t", "s")
            changed = client.put_schedule("t", "s", "new", cron="*/90 * * * *")
            assert (datetime.fromisoformat(changed.next_run_at).minute, len(changed.warnings)) == (0, 1)
            client.run_schedule("t", "s")
            assert "new" in [each.message for each in client.pull("t", "c", count=2)]
    finally:
        node.kill()


async def test_no_condition_of_a_change_is_ignored(node, client, topic, http):
    async def ask(method, path, body=None, **headers):
        named = {f"If-{name.title().replace('_', '-')}": value for name, value in headers.items()}
        return await http.call(method, f"{node.url}/v1/topics/{topic}{path}", json=body, headers=named)

    first, second = ({"message": text, **RARELY} for text in "ab")
    assert (await ask("PUT", "/schedules/s", first, match="*")).status == 412
    created = await ask("PUT", "/schedules/s", first, none_match="*")
    assert (created.status, (await ask("PUT", "/schedules/s", second, none_match="*")).status) == (201, 412)
    old = created.headers["Etag"]
    racing = [ask("PUT", "/schedules/s", first | {"message": number}, match=old) for number in range(5)]
    assert sorted(each.status for each in await asyncio.gather(*racing)) == [200, 412, 412, 412, 412]
    for method, path in (("DELETE", ""), ("POST", "/pause"), ("POST", "/run")):
        assert (await ask(method, f"/schedules/s{path}", match=old)).status == 412
    assert (await ask("DELETE", "/schedules/s", match=(await ask("GET", "/schedules/s")).headers["Etag"])).status == 200

    for path in ("/consumers/c", "/sqs-queue"):
        conditions = {"match": "*"}, {"none_match": "*"}, {"none_match": "*"}, {"match": old}, {"match": "*"}
        assert [(await ask("PUT", path, {}, **each)).status for each in conditions] == [412, 201, 412, 412, 200]
    message_id = client.publish(topic, "stays").id
    for method, path in (("DELETE", "/consumers/c"), ("DELETE", f"/messages/{message_id}"), ("POST", "/purge")):
        assert (await ask(method, path, match=old)).status == 412
    assert (await ask("DELETE", "/consumers/c", none_match="*")).status == 412
    assert (await ask("DELETE", "/consumers/c", match="*")).status == 200
    assert client.topic(topic).stored_count == 1
    assert (await ask("POST", "/purge", match=(await ask("GET", "")).headers["Etag"])).status == 200


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    settings = {"admin_token": ADMIN, "schedules_max": 45, "token_schedules_max": 43}
    with single_node(tmp_path_factory.mktemp("guarded"), token=ADMIN, **settings) as node:
        yield node


@pytest.fixture
def admin(guarded):
    with Client(guarded.url, token=ADMIN) as client:
        client.put_topic("t")
        yield client
        client.delete_topic("t")


def test_a_token_without_consume_sees_no_message_and_no_error(guarded, admin):
    admin.put_schedule("t", "s", "secret", partition_key="secret", headers={"a": "secret"}, **RARELY)
    admin.run_schedule("t", "s")
    admin.pull("t", "c")[0].nack(error="secret")
    with Client(guarded.url, token=admin.create_token("manager", ["manage", "publish"]).token) as manager:
        schedules = [call("t", "s") for call in (manager.pause_schedule, manager.resume_schedule, manager.run_schedule)]
        consumers = [
            manager.put_consumer("t", "c"),
            manager.pause("t", "c"),
            manager.resume("t", "c"),
        ]
    assert "secret" not in repr([schedules, consumers])
    assert admin.pause_schedule("t", "s").message == admin.pause("t", "c").last_errors[0].error == "secret"


def test_runs_count_toward_the_quotas_of_their_token_also_after_its_revocation(guarded, admin):
    made = admin.create_token("tenant", ["manage:t", "publish:t"], quotas={"storedBytes": 100_000})
    with Client(guarded.url, token=made.token) as tenant:
        for number in range(40):
            assert tenant.put_schedule("t", f"s{number:02}", "x" * 6000, every_ms=1000).owner == "tenant"
        with pytest.raises(QuotaExceeded, match="its share is 40"):
            tenant.within(0.9).put_schedule("t", "more", 0, **RARELY)
    admin.put_schedule("t", "of-admin", "small", every_ms=1000)
    command = [sys.executable, "-m", "falconq_cluster", "token", "revoke", "tenant", "--url", guarded.url]
    done = subprocess.run(command, env=node_environment({"token": ADMIN}), capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr.split()[-40:]) == (
        "revoked token tenant\n",
        [f"t/s{each:02}" for each in range(40)],
    )
    assert admin.token_schedules("tenant", after="t/s37") == ["t/s38", "t/s39"]
    before = admin.schedule("t", "of-admin").runs["published"]
    wait_for("more runs were due", lambda: admin.schedule("t", "of-admin").runs["published"] > before + 2)
    wait_for(
        "each schedule shows that it waits",
        lambda: {each.last_run and each.last_run.error for each in admin.schedules("t")[1:]} == {"quota_exceeded"},
    )
    assert sum(each.runs["published"] for each in admin.schedules("t")[1:]) == 16
    assert admin.schedule("t", "of-admin").runs["refused"] == 0


def test_runs_take_from_the_rate_of_their_tokens_own_publishes_and_its_schedules_are_limited(guarded, admin):
    with Client(guarded.url, token=admin.create_token("plain", ["manage", "publish"]).token) as plain:
        for number in range(43):
            plain.put_schedule("t", f"s{number}", 0, **RARELY)
        with pytest.raises(QuotaExceeded, match="token_schedules_max"):
            plain.within(0.9).put_schedule("t", "more", 0, **RARELY)
    made = admin.create_token("slow", ["manage", "publish"], quotas={"bytesPerSecond": 10})
    with Client(guarded.url, token=made.token) as slow:
        slow.put_schedule("t", "large", "x" * 60_000, every_ms=1000)
        wait_for("it has run", lambda: admin.schedule("t", "large").last_run)
        with pytest.raises(QuotaExceeded, match="bytesPerSecond"):
            slow.within(0.9).publish("t", 0)


def wall_clock_at(*fields):
    """Returns the variables of a process whose wall clock starts at this time in UTC."""
    library = faketime_library()
    offset_s = round(datetime(*fields, tzinfo=UTC).timestamp() - time.time())
    return {"LD_PRELOAD": str(library), "FAKETIME": f"{offset_s:+}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}


@pytest.mark.usefixtures("client_for_any_release")
def test_the_run_on_which_release_0_3_0_hangs_is_published_from_its_data(tmp_path):
    node = Node("n1", tmp_path, *free_ports(1), 0)
    try:
        with Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
            node.start(**earlier_release(RELEASE_0_3_0, tmp_path).environment, **wall_clock_at(2027, 4, 3, 10))
            client.put_topic("t")
            set_first = client.put_schedule("t", "s", "job", cron="45 */3 * * *", time_zone="Pacific/Chatham")
            assert set_first.next_run_at == "2027-04-03T11:00:00.000Z"
            node.kill()
            node.start(**wall_clock_at(2027, 4, 3, 11, 5))
            [run] = client.pull("t", "c", wait_ms=20_000)
            assert run.header(SCHEDULED_AT) == set_first.next_run_at
            # The clocks go back from 03:45 to 02:45, so they show 03:45 only an hour later.
            assert client.schedule("t", "s").next_run_at == "2027-04-03T15:00:00.000Z"
    finally:
        node.kill()


def has_run_since(schedule, time_ms):
    return schedule.last_run is not None and ms_of(schedule.last_run.at) > time_ms


def test_roles_the_limit_and_runs_that_an_outage_has_missed(tmp_path):
    settings = {"admin_token": ADMIN, "schedules_max": 3, "schedule_late_ms_max": 1000}
    with single_node(tmp_path, token=ADMIN, **settings) as node, Client(node.url, token=ADMIN) as client:
        client.put_topic("t")
        hourly = client.put_schedule("t", "hourly", 0, every_ms=3_600_000)
        with Client(node.url, token=client.create_token("m", ["manage", "publish:other"]).token) as manager:
            assert manager.pause_schedule("t", "hourly").paused
            for call in (
                manager.resume_schedule,
                manager.run_schedule,
                lambda *named: manager.put_schedule(*named, 0, **RARELY),
            ):
                with pytest.raises(Forbidden, match="publish"):
                    call("t", "hourly")
        client.resume_schedule("t", "hourly")
        for missed in ("once", "skip"):
            client.put_schedule("t", missed, missed, every_ms=1000, missed=missed)
        with pytest.raises(Overloaded, match="schedules_max"):
            client.within(0.9).put_schedule("t", "fourth", 0, **RARELY)
        node.kill()
        time.sleep(3)  # This is the outage.
        started_ms = time.time() * 1000
        node.start()
        patient = client.within(DEADLINE_SECONDS)
        assert [each.schedule for each in patient.schedules("t", fresh=True)] == ["hourly", "once", "skip"]
        wait_for("both have run", lambda: all(has_run_since(each, started_ms) for each in patient.schedules("t")[1:]))
        assert all(each.runs["missed"] for each in patient.schedules("t")[1:])
        stored = patient.peek("t", count=100).messages
        # The runs that were up to a second late are made up, and only one stands for the earlier ones.
        planned = [
            (each.message, ms_of(each.header(SCHEDULED_AT))) for each in stored if ms_of(each.timestamp) > started_ms
        ]
        assert [message for message, at_ms in planned if at_ms < started_ms - 1500] == ["once"]
        assert patient.schedule("t", "hourly").next_run_at == hourly.next_run_at


async def test_each_run_is_published_once_across_a_killed_leader(cluster):
    async with client_of(*cluster.nodes.values()) as client:
        runs = await runs_across_a_killed_leader(client, cluster, 150, {"every_ms": 1000}, until_runs=4)
        await client.delete_topic("timers")
    assert set(runs.values()) == {1}
    for name in {name for name, _ in runs}:
        times_ms = sorted(at_ms for own, at_ms in runs if own == name)
        assert times_ms == list(range(times_ms[0], times_ms[-1] + 1, 1000))
    await cluster.compare_stores()
