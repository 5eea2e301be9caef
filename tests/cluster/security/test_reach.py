"""A token reaches only what its roles allow, wherever an action leads: into a shared dead-letter topic or a flow."""

import json
import os
import re
import stat
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest
import urllib3

from falconq_cluster.client import Client, Completion, NewMessage, ProblemError
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import wait_for
from tests.fuzz.examples import examples

ADMIN = "the-admin-token-of-these-tests"
OWN = "own.mails", "own.uploads", "own.alerts", "own.reports"
QUEUE = {"workQueue": True, "leaseMs": "1h", "keepOutcomeMs": "1h"}
CARD, SALARY, KEY, QUOTA = "card-4242", "salary-of-anna", "anna@customer.example", 31_337
RESULT = "report-of-another-publisher"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    [port] = free_ports(1)
    settings = {"admin_token": ADMIN, "admin_address": f"127.0.0.1:{port}", "long_poll_ms_max": 1}
    umask = os.umask(0o022)
    try:
        with single_node(tmp_path_factory.mktemp("reach"), token=ADMIN, **settings) as running:
            yield running
    finally:
        os.umask(umask)


@pytest.fixture
def url(node):
    """The admin address, which serves all routes."""
    return f"http://{node.settings['admin_address']}"


@pytest.fixture
def admin(url):
    with Client(url, token=ADMIN) as client:
        yield client
        for token in client.tokens():
            client.revoke_token(token.name)
        while topics := client.topics(fresh=True):
            client.delete_topic(topics[-1].name)


def token_with(admin, *roles):
    return admin.create_token(f"app-{len(admin.tokens())}", roles).token


def send(url, token, method, path, body=None):
    response = urllib3.request(method, f"{url}/v1/{path}", json=body, headers={"Authorization": f"Bearer {token}"})
    return response.status, response.json()


@pytest.fixture
def holder():
    """The name of the shared dead-letter topic."""
    return "failures"


@pytest.fixture
def letters(url, admin, holder):
    """The topics `own.mails` and `payments` share a dead-letter topic, and each has a dead job."""
    admin.put_topic("payments", QUEUE | {"deadLetterTopic": holder})  # Later, `own.mails.dead` would be refused.
    admin.put_topic("own.mails", QUEUE | ({} if holder == "own.mails.dead" else {"deadLetterTopic": holder}))
    for topic, message in (("payments", CARD), ("own.mails", "welcome")):
        admin.publish(topic, message)
        [job] = admin.pull(topic, "c")
        body = {"reject": [{"id": job.lease.id, "reason": f"{message} was refused"}]}
        send(url, ADMIN, "POST", f"topics/{topic}/consumers/c/ack", body)
    payment, mail = send(url, ADMIN, "GET", "topics/payments/dead-letters")[1]["deadLetters"]
    return SimpleNamespace(payment=payment["id"], payment_job=payment["jobId"], mail=mail["id"])


@pytest.fixture
def flow(url, admin):
    """The results in `payroll` exceed its quota, so `own.uploads` takes no new work. Returns the ids of its steps."""
    for topic in ("start", "own.uploads", "reports"):
        admin.put_topic(topic, QUEUE)
    admin.put_topic("payroll", QUEUE | {"quotas": {"storedBytes": QUOTA}})
    admin.publish("start", "month")
    [first] = admin.pull("start", "c")
    admin.forward("start", "c", [first.lease.id], "own.uploads", range(3), final_job=("reports", "sum"))
    steps = [admin.pull("own.uploads", "c")[0] for _ in range(2)]
    for step in steps:
        admin.forward("own.uploads", "c", [step.lease.id], "payroll", [SALARY])
        [row] = admin.pull("payroll", "c")
        admin.settle("payroll", "c", complete=[Completion(row.lease.id, SALARY * 3000)])
    send(url, ADMIN, "PUT", "topics/own.uploads/schedules/nightly", {"cron": "0 0 29 2 *", "message": 1})
    return [step.id for step in steps]


@pytest.fixture
def paused_key(url, admin):
    """Returns a function that repeats a forward which waits for room in `own.alerts`, where its key is paused."""
    admin.put_topic("events", QUEUE)
    admin.put_topic("own.alerts", QUEUE | {"fairness": "key"})
    admin.put_consumer("own.alerts", "c")
    admin.publish_batch("own.alerts", [NewMessage(number, partition_key=KEY) for number in range(20)])
    admin.put_topic("own.alerts", {"retention": {"messages": 5, "acked": True}})
    admin.pause("own.alerts", partition_key=KEY, for_ms="1h")
    admin.publish("events", "signup")
    [event] = admin.pull("events", "c")
    body = {"ack": [event.lease.id], "topic": "own.alerts", "messages": [{"message": 1, "partitionKey": KEY}]}

    def is_shown():
        assert send(url, ADMIN, "POST", "topics/events/consumers/c/forward", body)[0] == 429
        return KEY in json.dumps(send(url, ADMIN, "GET", "cluster/topics")[1])

    return lambda: wait_for("an administrator sees the paused key", is_shown)


@pytest.fixture
def finished(url, admin):
    """Returns a job of `own.reports` that has a result for one consumer, while another waits to retry it."""
    admin.put_topic("own.reports", {"keepOutcomeMs": "1h"})
    job = admin.publish("own.reports", 1, unique_key="doc-7").id
    [first], [second] = admin.pull("own.reports", "c"), admin.pull("own.reports", "slow")
    admin.settle("own.reports", "c", complete=[Completion(first.lease.id, RESULT)])
    lease = second.lease.id
    body = {"progress": [{"id": lease, "progress": RESULT}], "nack": [{"id": lease, "delayMs": 3_600_000}]}
    assert send(url, ADMIN, "POST", "topics/own.reports/consumers/slow/ack", body)[0] == 200
    return job


def others(url):
    """Returns what the topics of other teams hold."""
    stored = {name: send(url, ADMIN, "GET", f"topics/{name}")[1]["stored"] for name in ("payments", "events")}
    return stored, CARD in dead_messages(url, ADMIN, "payments")


def dead_messages(url, token, topic):
    status, page = send(url, token, "GET", f"topics/{topic}/dead-letters")
    assert status == 200, page
    return [each["message"] for each in page["deadLetters"]]


@pytest.mark.parametrize("roles", ["publish", "consume", "track", "manage", "publish consume track manage"])
def test_no_operation_shows_or_changes_what_belongs_to_other_topics(
    node, url, admin, letters, flow, paused_key, finished, roles
):
    token = token_with(admin, *(f"{role}:own.*" for role in roles.split()))
    hidden = [CARD, SALARY, str(QUOTA), *[KEY] * ("consume" not in roles), *[RESULT] * (roles == "publish")]
    ids = letters.payment, letters.payment_job, flow[0], finished
    wait_for("the upkeep has trimmed the dead payment", lambda: not others(url)[0]["payments"]["messages"])
    before, statuses = others(url), set()
    paused_key()
    # The reads come first, and the requests that destroy the scene last.
    last = {"purgeTopic": 2, "deleteOutcomes": 2, "deleteConsumer": 3, "deleteTopic": 4}
    for example in sorted(examples(node.url)[1], key=lambda each: last.get(each.id, each.method != "GET")):
        if example.id == "listTopicActivity":
            paused_key()
        for request in requests_of(example, ids):
            status, text = request.send(url, token)
            statuses.add(status)
            assert not [each for each in hidden if each in without_ids(text)], f"{example.id}: {text[:500]}"
            assert not re.search(r"payroll|payments|topic 'start'", text), f"{example.id}: {text[:500]}"
    assert others(url) == before
    assert {200, 403} <= statuses


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("apply", {"documents": [{"content": {"topics": {"a" * 900_000: {}}}}]}),
        ("topics/own.mails/messages", {"message": 1, "ifWaiting": "a " * 450_000}),
    ],
    ids=["name", "choice"],
)
@pytest.mark.usefixtures("admin")
def test_an_error_repeats_only_a_part_of_a_huge_value(url, path, body):
    status, refusal = send(url, ADMIN, "POST", path, body)
    assert (status, len(json.dumps(refusal)) < 30_000) == (400, True)


def test_the_audit_log_tells_whose_limit_or_pause_has_changed_without_showing_the_key(node, admin):
    admin.put_topic("own.alerts", QUEUE | {"fairness": "key"})
    admin.put_consumer("own.alerts", "c")
    admin.limit_key("own.alerts", KEY, max_in_flight=2)
    admin.pause("own.alerts", partition_key=KEY, for_ms="1h")
    digest = sha256(KEY.encode()).hexdigest()

    def requests():
        return {json.loads(line)["request"] for line in node.log.read_text().splitlines() if digest in line}

    wait_for("both are logged", lambda: requests() == {"limitKey", "pauseConsumer"})
    assert KEY not in node.log.read_text()


def test_the_openapi_document_lists_every_role(url):
    schema = send(url, ADMIN, "GET", "openapi.json")[1]["components"]["schemas"]["TokenBody"]["properties"]["roles"]
    listed = re.findall(r"`(\w+)`", schema["description"])
    assert listed == ["publish", "consume", "track", "limit", "manage", "metrics", "admin"]


def without_ids(text):
    """Leaves out the long numbers, such as times and leases, in which a short one may occur by chance."""
    return re.sub(r"[0-9a-f.]{7,}", "", text)


def requests_of(example, ids):
    """Yields the example for each own topic, with each id wherever it takes one, and for each status of a list."""
    example = example.with_value("path", "consumer", "c")
    for topic in OWN if "{topic}" in example.pattern else OWN[:1]:
        own = example.with_value("path", "topic", topic)
        yield own
        yield from (own.with_value("path", "id", each) for each in ids if "{id}" in own.pattern)
        if own.id == "listJobs":
            yield own.with_value("query", "status", "dead")
        if own.id == "redriveDeadLetters" or (isinstance(own.body, dict) and "ids" in own.body):
            yield replace(own, body={"ids": ids})
        if own.id == "deleteDeadLetters":
            yield replace(own, body={"all": True})


@pytest.mark.usefixtures("letters")
@pytest.mark.parametrize(
    ("further_roles", "shown"),
    [([], ["welcome"]), (["consume:payments"], [CARD, "welcome"]), (["consume:failures"], [CARD, "welcome"])],
)
def test_a_shared_dead_letter_topic_lists_the_letters_that_a_token_may_consume(url, admin, further_roles, shown):
    assert dead_messages(url, token_with(admin, "consume:own.mails", *further_roles), "own.mails") == shown


@pytest.mark.parametrize("holder", ["failures", "own.mails.dead"])
@pytest.mark.parametrize("is_shared", [True, False])
def test_a_token_redrives_its_own_letters_from_a_shared_topic_and_no_others(url, admin, letters, holder, is_shared):
    if not is_shared:
        admin.delete_topic("payments")
    token, path = token_with(admin, "manage:own.mails"), "topics/own.mails/dead-letters:redrive"
    status, refusal = send(url, token, "POST", path, {})
    assert (status, refusal["details"]) == (403, {"role": "manage", "topic": holder})
    assert send(url, token, "POST", path, {"max": 0})[0] == (403 if is_shared else 200)
    status, moved = send(url, token, "POST", path, {"ids": [letters.payment, letters.mail]})
    assert (moved["count"], [(each["id"], each["code"]) for each in moved["failed"]]) == (
        1,
        [(letters.payment, "forbidden")],
    )
    assert dead_messages(url, ADMIN, "own.mails") == [CARD]


@pytest.mark.parametrize("holder", ["own.mails.dead"])
def test_a_token_does_not_delete_what_another_topic_has_left_in_its_default_dead_letter_topic(url, admin, letters):
    admin.delete_topic("payments")
    token, path = token_with(admin, "manage:own.mails"), "topics/own.mails/dead-letters/delete"
    assert send(url, token, "POST", path, {"all": True})[0] == 403
    deleted = send(url, token, "POST", path, {"ids": [letters.payment, letters.mail]})[1]
    assert [(each["id"], each["code"]) for each in deleted["failed"]] == [(letters.payment, "forbidden")]
    assert dead_messages(url, ADMIN, "own.mails") == [CARD]
    token = token_with(admin, "manage:own.mails", "manage:payments")
    assert send(url, token, "POST", path, {"all": True})[1]["count"] == 1


@pytest.mark.usefixtures("letters")
@pytest.mark.parametrize("further_role", ["manage:payments", "manage:failures"])
def test_a_token_for_all_that_a_redrive_reaches_redrives_everything(url, admin, further_role):
    with Client(url, token=token_with(admin, "manage:own.mails", further_role)) as client:
        assert client.redrive("own.mails").count == 2


@pytest.mark.parametrize("holder", ["failures", "own.mails.dead"])
def test_a_token_redrives_everything_from_a_dead_letter_topic_that_only_its_topic_uses(url, admin, letters):
    send(url, ADMIN, "DELETE", f"topics/payments/dead-letters/{letters.payment}")
    admin.delete_topic("payments")
    with Client(url, token=token_with(admin, "manage:own.mails")) as client:
        assert client.redrive("own.mails").count == 1


@pytest.mark.usefixtures("letters")
def test_a_token_that_may_publish_to_the_shared_topic_cannot_redrive_into_another_topic(url, admin):
    roles = "manage:own.mails", "publish:own.mails", "manage:failures", "publish:failures"
    with Client(url, token=token_with(admin, *roles)) as client, pytest.raises(ProblemError) as refusal:
        client.redrive("own.mails")
    assert refusal.value.details == {"role": "publish"}
    assert "payments" not in str(refusal.value)


@pytest.mark.parametrize("sees_other", [False, True])
def test_the_refusal_of_a_flows_steps_names_only_a_topic_that_the_token_sees(url, admin, flow, sees_other):
    token = token_with(admin, "track:own.uploads", *["publish:payroll"] * sees_other)
    status, refusal = send(url, token, "GET", f"topics/own.uploads/messages/{flow[0]}/steps")
    assert (status, refusal["details"].get("topic")) == (403, "payroll" if sees_other else None)
    assert ("payroll" in refusal["detail"]) == sees_other


@pytest.mark.usefixtures("flow")
@pytest.mark.parametrize(("further_roles", "quota"), [([], None), (["track:payroll"], QUOTA)])
def test_a_refusal_has_the_figures_of_a_full_stage_only_for_a_token_that_sees_it(url, admin, further_roles, quota):
    token = token_with(admin, "publish:own.uploads", *further_roles)
    status, refusal = send(url, token, "POST", "topics/own.uploads/messages", {"message": 1})
    assert (status, refusal["code"]) == (429, "quota_exceeded")
    assert refusal["details"] == {"storedBytes": quota, "laterStage": quota and "payroll"}
    assert (str(QUOTA) in refusal["detail"]) == (quota is not None)


@pytest.mark.parametrize(
    "path", ["messages/{id}", "messages/{id}/steps", "messages/{id}/steps/progress", "unique?key=doc-7"]
)
def test_reading_an_outcome_needs_the_role_track_which_the_refusal_names(url, admin, finished, path):
    path = "topics/own.reports/" + path.format(id=finished)
    status, refusal = send(url, token_with(admin, "publish:own.*"), "GET", path)
    assert (status, refusal["details"]) == (403, {"role": "track", "topic": "own.reports"})
    assert "the role 'track' or 'consume'" in refusal["detail"]
    assert send(url, token_with(admin, "track:own.*"), "GET", path)[0] == 200


@pytest.mark.parametrize(("further_roles", "is_shown"), [([], False), (["track:own.*"], True)])
def test_changing_a_job_shows_its_outcome_only_to_the_role_track(url, admin, finished, further_roles, is_shown):
    token = token_with(admin, "publish:own.*", *further_roles)
    status, job = send(url, token, "PATCH", f"topics/own.reports/messages/{finished}", {"delayMs": 0})
    assert (status, RESULT in json.dumps(job)) == (200, is_shown)


@pytest.mark.parametrize(("further_roles", "expected"), [([], (409, False)), (["track:own.*"], (200, True))])
def test_a_change_that_changes_nothing_does_not_tell_how_a_job_has_ended(url, admin, further_roles, expected):
    admin.put_topic("own.reports", {"keepOutcomeMs": "1h"})
    job = admin.publish("own.reports", 1).id
    [delivery] = admin.pull("own.reports", "c")
    admin.settle("own.reports", "c", complete=[Completion(delivery.lease.id, RESULT)])
    token = token_with(admin, "publish:own.*", *further_roles)
    status, shown = send(url, token, "PATCH", f"topics/own.reports/messages/{job}", {"delayMs": 0})
    assert (status, "acked" in json.dumps(shown)) == expected


def test_a_job_names_only_the_topics_of_its_flow_for_which_the_token_has_a_role(url, admin, flow):
    def names(*roles):
        job = send(url, token_with(admin, *roles), "GET", f"topics/own.uploads/messages/{flow[0]}")[1]
        return {
            each["topic"]
            for each in (job["forwardedBy"], job["firstJob"], job["forwarded"], job["consumers"][0]["forwarded"])
        }

    assert names("consume:own.*") == {""}
    assert names("consume:own.*", "track:start", "publish:payroll") == {"start", "payroll"}


@pytest.mark.usefixtures("letters")
@pytest.mark.parametrize(("role", "is_shown"), [("consume:own.*", False), ("consume", True), ("metrics", True)])
def test_the_totals_of_a_shard_are_hidden_from_a_token_for_some_topics(url, admin, role, is_shown):
    [shard] = send(url, token_with(admin, role), "GET", "shards")[1]["shards"]
    assert [shard["status"][name] > 0 for name in ("topics", "messages", "bytes")] == [is_shown] * 3


@pytest.mark.usefixtures("letters")
def test_a_dead_letter_topic_takes_no_message_by_any_route(url, admin):
    admin.publish("own.mails", "next")
    ack, forward = [admin.pull("own.mails", "c")[0].lease.id], "/v1/topics/own.mails/consumers/c/forward"
    one = {"message": "forged"}
    for method, path, body in (
        ("POST", "/topic/failures/publish", one),
        ("POST", "/v1/topics/failures/messages", one),
        ("POST", "/v1/topics/failures/messages", one | {"delayMs": 1}),
        ("POST", "/v1/topics/failures/sink", one),
        ("POST", "/v1/topics/failures/messages:wait?waitMs=0", one),
        ("POST", "/v1/topics/failures/stream", [1, 2]),
        ("POST", "/v1/topics/failures/messages:batch?atomic=true", [one]),
        ("POST", "/v1/topics/failures/messages:batch", [one, one]),
        ("POST", forward, {"ack": ack, "topic": "failures", "messages": [one]}),
        ("POST", forward, {"ack": ack, "finalJob": {"topic": "failures", "job": one}}),
        (
            "POST",
            forward,
            {"ack": ack, "topic": "own.mails", "messages": [one], "finalJob": {"topic": "failures", "job": one}},
        ),
        ("PUT", "/v1/topics/failures/schedules/often", one | {"everyMs": 1000}),
    ):
        shown = urllib3.request(method, url + path, json=body, headers={"Authorization": f"Bearer {ADMIN}"}).json()
        for refusal in shown.get("results", [shown]):
            assert (refusal["status"], "holds dead letters" in refusal["detail"]) == (400, True), path
    assert dead_messages(url, ADMIN, "payments") == [CARD, "welcome"]


@pytest.mark.parametrize("holder", ["own.failures"])
def test_the_role_publish_neither_changes_nor_cancels_a_dead_letter(url, admin, letters):
    token, path = token_with(admin, "publish:own.*"), f"topics/own.failures/messages/{letters.payment}"
    for method, body in (("PATCH", {"delayMs": 3_600_000}), ("DELETE", None)):
        status, refusal = send(url, token, method, path, body)
        assert (status, refusal["details"]) == (403, {"role": "manage", "topic": "own.failures"})
    assert send(url, token, "DELETE", f"topics/own.mails/messages/{letters.mail}")[0] == 404
    assert dead_messages(url, ADMIN, "payments") == [CARD, "welcome"]
    assert send(url, token_with(admin, "publish:own.*", "manage:own.*"), "DELETE", path)[0] == 200


@pytest.mark.parametrize("name", ["orders.dead", "nightly"])
def test_a_topic_takes_neither_another_s_dead_letter_topic_nor_one_with_schedules(url, admin, name):
    admin.put_topic("orders")
    admin.put_topic("nightly")
    assert send(url, ADMIN, "PUT", "topics/nightly/schedules/s", {"cron": "0 0 29 2 *", "message": 1})[0] == 201
    status, refusal = send(url, ADMIN, "PUT", "topics/payments", {"deadLetterTopic": name})
    assert (status, refusal["details"]) == (400, {"field": "deadLetterTopic"})
    assert [each.name for each in admin.topics(fresh=True)] == ["nightly", "orders"]


def test_a_topic_file_that_takes_another_s_dead_letter_topic_changes_nothing(url, admin, tmp_path):
    file = tmp_path / "topics.yaml"
    file.write_text("topics: {orders: {}, payments: {deadLetterTopic: orders.dead}}")
    applied = Cluster.cli("apply", "-f", str(file), "--yes", "--url", url, token=ADMIN)
    assert "belongs to the topic 'orders'" in applied.stderr
    assert admin.topics(fresh=True) == []


@pytest.mark.parametrize("holder", ["own.mails.dead"])
@pytest.mark.usefixtures("letters")
def test_a_stored_setting_that_names_another_s_dead_letter_topic_stays_valid(admin, holder):
    changed = admin.put_topic("payments", admin.topic("payments").settings | {"maxDeliveries": 3})
    assert (changed.settings["deadLetterTopic"], changed.settings["maxDeliveries"]) == (holder, 3)


@pytest.mark.usefixtures("letters")
def test_exported_dead_letters_can_be_published_to_an_ordinary_topic(url, admin, tmp_path):
    for words in (
        ("topic", "export", "failures", str(tmp_path / "out")),
        ("publish", "own.mails", "--batch", "-f", str(tmp_path / "out" / "messages.jsonl")),
    ):
        done = Cluster.cli(*words, "--url", url, token=ADMIN)
        assert done.returncode == 0, done.stderr
    assert [admin.pull("own.mails", "c")[0].message for _ in range(2)] == [CARD, "welcome"]


def test_a_check_of_dead_letters_that_runs_out_of_time_refuses(tmp_path):
    with single_node(tmp_path, token=ADMIN, admin_token=ADMIN) as node, Client(node.url, token=ADMIN) as admin:

        def fail(topic, count):
            admin.publish_batch(topic, range(count))
            body = {"reject": [{"id": each.lease.id} for each in admin.pull(topic, "c", count=count)]}
            assert send(node.url, ADMIN, "POST", f"topics/{topic}/consumers/c/ack", body)[0] == 200

        admin.put_topic("payments", {"deadLetterTopic": "orders.dead"})
        admin.put_topic("orders", QUEUE)
        for _ in range(100):
            fail("orders", 400)
        fail("payments", 1)
        admin.delete_topic("payments")
        token = token_with(admin, "manage:orders")
        node.terminate()
        node.settings["request_timeout_ms"] = 200
        node.start()
        admin.topics(fresh=True)
        for path, body in (("dead-letters/delete", {"all": True}), ("dead-letters:redrive", {})):
            status, refusal = send(node.url, token, "POST", f"topics/orders/{path}", body)
            assert (status, refusal["details"]) == (403, {"role": "manage", "topic": "orders.dead"})
            assert "in time" in refusal["detail"]
        assert admin.topic("orders.dead").stored_count == 40_001


def test_the_role_manage_cancels_a_flow_only_at_the_admin_address_and_the_log_names_the_job(node, url, admin):
    admin.put_topic("apps", QUEUE)
    admin.put_consumer("apps", "builders")
    first, second, third = (admin.publish("apps", number).id for number in range(3))
    manager, tracker = token_with(admin, "manage:apps"), token_with(admin, "track:apps")
    assert send(node.url, manager, "POST", f"topics/apps/messages/{first}/steps/cancel")[0] == 403
    assert admin.job("apps", first).status == "waiting"
    assert send(url, manager, "POST", f"topics/apps/messages/{first}/steps/cancel")[0] == 200
    assert send(node.url, tracker, "POST", f"topics/apps/messages/{second}/steps/cancel")[0] == 200
    assert send(url, manager, "POST", "topics/apps/consumers/-/jobs/cancel", {"ids": [third]})[0] == 200

    def audited():
        lines = [json.loads(line) for line in node.log.read_text().splitlines() if line.endswith("}")]
        return [each for each in lines if each["event"] == "administrative_request" and each["topic"] == "apps"]

    wait_for("the log has the last request", lambda: audited()[-1]["request"] == "cancelJobs")
    *_, by_manager, by_tracker, by_ids = audited()
    assert (by_manager["id"], by_tracker["id"], by_ids["ids"], by_ids["consumer"]) == (
        first,
        second,
        [third],
        "builders",
    )


@pytest.mark.parametrize("action", ["cancel", "retry"])
def test_the_log_names_the_job_of_a_flow_that_a_request_names_by_its_unique_key(node, url, admin, action):
    admin.put_topic("apps", QUEUE)
    job = admin.publish("apps", 1, unique_key="customer-7").id
    path = f"topics/apps/messages/-/steps/{action}?uniqueKey=customer-7"
    assert send(url, token_with(admin, "manage:apps"), "POST", path)[0] == 200

    def logged_ids():
        lines = [json.loads(line) for line in node.log.read_text().splitlines() if line.endswith("}")]
        return {each.get("id") for each in lines if each.get("request") == f"{action}Flow"}

    wait_for("the log has the request", lambda: logged_ids() & {job, "-"})
    assert "-" not in logged_ids()
    assert "customer-7" not in node.log.read_text()


def test_the_role_metrics_reads_the_workload_and_neither_reads_nor_cancels_a_job(node, url, admin):
    admin.put_topic("apps", QUEUE)
    job, token = admin.publish("apps", 1).id, token_with(admin, "metrics")
    assert send(url, token, "GET", "topics/apps")[1]["stored"]["workload"] == 1
    assert send(url, token, "GET", f"topics/apps/messages/{job}")[0] == 403
    assert send(url, token, "POST", f"topics/apps/messages/{job}/steps/cancel")[0] == 403
    assert send(node.url, token, "GET", "topics/apps")[0] == 403


def test_cancelling_a_job_that_has_succeeded_returns_its_result(admin):
    admin.put_topic("apps", QUEUE)
    job = admin.publish("apps", 1).id
    admin.settle("apps", "c", complete=[Completion(admin.pull("apps", "c")[0].lease.id, "built")])
    progress = admin.cancel_flow("apps", job)
    assert (progress.flow_status, progress.result, progress.result_error) == ("succeeded", "built", None)


def test_other_users_of_the_machine_cannot_enter_a_new_data_directory(node):
    assert [stat.S_IMODE(each.stat().st_mode) for each in (node.data, node.store)] == [0o700, 0o700]
