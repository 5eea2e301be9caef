"""The SQS actions on messages, in both protocols, on one node."""

from concurrent.futures import ThreadPoolExecutor
from hashlib import md5, sha256
from urllib.parse import urlencode
from urllib.request import urlopen
from uuid import UUID
from xml.etree import ElementTree as ET

import pytest

from falconq_cluster.client import Client
from falconq_cluster.server.sqs.names import TaskHandle
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import INVALID, NO_QUEUE, Queue, refused, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import wait_for

MIB = 1_048_576


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("sqs"), sqs_address=sqs_address()) as started:
        yield started
        assert "request_failed" not in started.log.read_text()


@pytest.fixture(scope="module", params=["json", "query"])
def sqs(request, node):
    return sqs_client(sqs_url(node), request.param)


@pytest.fixture(scope="module")
def boto(node):
    """The client for tests that do not depend on the protocol, or need actions that the Query model lacks."""
    return sqs_client(sqs_url(node))


def text(value, kind="String"):
    return {"DataType": kind, "StringValue": value}


def codes(response):
    return {entry["Id"]: entry["Code"] for entry in response.get("Failed", [])}


def test_a_message_comes_back_unchanged_with_its_id_and_digest(sqs):
    queue = Queue(sqs)
    for body in ('{"a": 1}', " <a>&amp;]]>\"'\r\n\t+%41=\\ ", "ü€😀\ufffd", "null", '"' * MIB, "😀" * (MIB // 4)):
        sent = queue.send(body)
        (message,) = queue.receive(AttributeNames=[])
        assert message.keys() == {"MessageId", "ReceiptHandle", "MD5OfBody", "Body"}
        assert (message["Body"], message["MessageId"]) == (body, str(UUID(sent["MessageId"], version=4)))
        assert message["MD5OfBody"] == sent["MD5OfMessageBody"] == md5(body.encode(), usedforsecurity=False).hexdigest()
        queue.delete(message)
    assert "Messages" not in queue.receive_message()


def test_the_digest_covers_the_chosen_attributes_as_on_amazon(sqs):
    """Amazon has returned these digests for the same attributes."""
    queue = Queue(sqs, VisibilityTimeout=0)
    attributes = {"Help.Me": text("Me"), "Hello": text("There"), "General": text("Kenobi")}
    whole = "4c360f3fdafd970e05fae2f149d997f5"
    assert queue.send(MessageAttributes=attributes)["MD5OfMessageAttributes"] == whole
    for wanted, digest in [
        (["All"], whole),
        (["*"], whole),
        ([".*"], whole),
        (["Hello", "General"], "fca026605781cb4126a1e9044df24232"),
        (["Hello", "Foo"], "a311262e065454b75da111d535b8dacd"),
        (["Hel.*"], "83fee93c1bcd8b9a5a923ffacdc636c7"),
        (["AWS."], None),
        ([], None),
    ]:
        (message,) = queue.receive(MessageAttributeNames=wanted)
        assert (message.get("MD5OfMessageAttributes"), "MessageAttributes" in message) == (digest, bool(digest))


def test_attributes_keep_their_types_and_names(sqs):
    queue = Queue(sqs)
    binary = b"traceparent\x1e00-774062d6c37081a5a0b9b5b88e30627c-2d2482211f6489da-01"
    sent = queue.send(MessageAttributes={"attr1": {"DataType": "Binary", "BinaryValue": binary}})
    assert sent["MD5OfMessageAttributes"] == "8cbe4db156db8a94db8b801b7addb984"  # This is Amazon's, too.
    queue.receive()
    attributes = {
        "n" * 256: text("v" * 5000),
        "number": text("-1.50e3", "Number.float"),
        "bytes": {"DataType": "Binary.png", "BinaryValue": bytes(range(256))},
        "falconq-dead-topic": text("<forged>"),
        "encoding": text("base64"),
    }
    sent = queue.send(MessageAttributes=attributes, MessageSystemAttributes={"AWSTraceHeader": text("Root=1-2-3")})
    (message,) = queue.receive()
    assert (message["MessageAttributes"], message["MD5OfMessageAttributes"]) == (
        attributes,
        sent["MD5OfMessageAttributes"],
    )
    assert len(sent["MD5OfMessageSystemAttributes"]) == 32
    assert message["Attributes"]["AWSTraceHeader"] == "Root=1-2-3"
    assert "DeadLetterQueueSourceArn" not in message["Attributes"]


def test_an_invalid_message_is_not_stored(sqs):
    queue = Queue(sqs, MaximumMessageSize=1024)
    names = ("AWS.x", "Amazon.x", ".a", "a.", "a..b", "a b", "€", "n" * 257)
    values = (text(""), text("\x01"), text("x", "Text"), text("x", "Number"), text("1" * 39, "Number"))
    for parameters in (
        *({"MessageAttributes": {name: text("v")}} for name in names),
        *({"MessageAttributes": {"a": value}} for value in (*values, text("x", "Binary"), {"StringValue": "x"})),
        {"MessageAttributes": {f"a{number}": text("v") for number in range(11)}},
        {"MessageSystemAttributes": {"SenderId": text("me")}},
        {"body": "m" * 1017, "MessageAttributes": {"k": text("x")}},
        {"body": "ü" * 513},
        {"DelaySeconds": 901},
        {"DelaySeconds": -1},
        {"MessageDeduplicationId": "d"},
        {"group": ""},
        {"group": "a b"},
        {"group": "g" * 129},
    ):
        with refused(INVALID):
            queue.send(**parameters)
    for body, code in (
        ("", "MissingParameter"),
        ("\x00", "InvalidMessageContents"),
        ("\ufffe", "InvalidMessageContents"),
    ):
        with refused(code):
            queue.send(body)
    for parameters in ({"most": 0}, {"most": 11}, {"WaitTimeSeconds": 21}, {"VisibilityTimeout": 43201}):
        with refused(INVALID):
            queue.receive(**parameters)
    queue.send("m" * 1016, MessageAttributes={"k": text("x")})
    assert queue.counts() == (1, 0, 0)


def test_batches_fail_as_a_whole_or_entry_by_entry(sqs):
    queue = Queue(sqs)
    for action in (queue.send_message_batch, queue.delete_message_batch, queue.change_message_visibility_batch):
        for ids, code in [
            ([], "EmptyBatchRequest"),
            ("abcdefghijk", "TooManyEntriesInBatchRequest"),
            (["a:b"], "InvalidBatchEntryId"),
            ([""], "InvalidBatchEntryId"),
            ("aa", "BatchEntryIdsNotDistinct"),
        ]:
            with refused(f"AWS.SimpleQueueService.{code}"):
                action(Entries=[{"Id": each} for each in ids])
    with refused("AWS.SimpleQueueService.BatchRequestTooLong"):
        queue.send_message_batch(Entries=[{"Id": "a", "MessageBody": "m" * MIB}, {"Id": "b", "MessageBody": "m"}])
    entries = [{"Id": str(number), "MessageBody": "\x01" if number == 4 else str(number)} for number in range(10)]
    sent = queue.send_message_batch(Entries=entries)
    assert (codes(sent), sent["Failed"][0]["SenderFault"]) == ({"4": "InvalidMessageContents"}, True)
    messages = queue.receive()
    assert [(each["Body"], each["MessageId"]) for each in messages] == [
        (each["Id"], each["MessageId"]) for each in sent["Successful"]
    ]
    handles = [{"Id": each["Body"], "ReceiptHandle": each["ReceiptHandle"]} for each in messages]
    assert codes(queue.delete_message_batch(Entries=[{"Id": "x", "ReceiptHandle": "x"}, *handles[:5]])) == {
        "x": "ReceiptHandleIsInvalid"
    }
    changed = queue.change_message_visibility_batch(Entries=[each | {"VisibilityTimeout": 0} for each in handles[4:]])
    assert (codes(changed), len(changed["Successful"])) == ({"5": "ReceiptHandleIsInvalid"}, 4)
    assert queue.counts() == (4, 0, 0)


def test_a_standard_queue_accepts_old_handles(sqs):
    queue = Queue(sqs)
    queue.send()
    (first,) = queue.receive(VisibilityTimeout=0)
    assert queue.counts() == (1, 0, 0)
    (second,) = queue.receive()
    assert first["ReceiptHandle"] != second["ReceiptHandle"]
    assert second["Attributes"] == first["Attributes"] | {"ApproximateReceiveCount": "2"}
    assert first["Attributes"].keys() == {
        "SenderId",
        "SentTimestamp",
        "ApproximateReceiveCount",
        "ApproximateFirstReceiveTimestamp",
    }
    assert queue.receive() == []
    queue.hide(first, 0)
    queue.hide(second, 0)
    assert queue.receive(VisibilityTimeout=0)[0]["Attributes"]["ApproximateReceiveCount"] == "3"
    queue.delete(first)
    queue.delete(second)
    assert queue.counts() == (0, 0, 0)
    with refused(INVALID):
        queue.hide(second, 5)
    with refused("ReceiptHandleIsInvalid", 404):
        queue.delete_message(ReceiptHandle=first["ReceiptHandle"][:20] + "BBBB" + first["ReceiptHandle"][24:])


def test_a_long_poll_wakes_for_a_send_a_delay_a_timeout_and_a_free_group(boto):
    sent, delayed, hidden = (Queue(boto, ReceiveMessageWaitTimeSeconds=20, DelaySeconds=1) for _ in range(3))
    fifo = Queue(boto, fifo=True, ReceiveMessageWaitTimeSeconds=20)
    fifo.send("first", "g")
    fifo.send("m", "g")
    (first,) = fifo.receive(1)
    hidden.send(DelaySeconds=0)
    hidden.receive(VisibilityTimeout=1, WaitTimeSeconds=0)
    with ThreadPoolExecutor(4) as pool:
        polls = [pool.submit(queue.receive) for queue in (sent, delayed, hidden, fifo)]
        delayed.send()
        attributes = polls[1].result()[0]["Attributes"]
        sent.send(DelaySeconds=0)
        fifo.delete(first)
        assert [[message["Body"] for message in poll.result()] for poll in polls] == [["m"]] * 4
    assert int(attributes["ApproximateFirstReceiveTimestamp"]) - int(attributes["SentTimestamp"]) >= 900


def test_a_purge_removes_hidden_and_delayed_messages_and_deduplication_ids(sqs):
    queue = Queue(sqs, fifo=True)
    queue.send("a", "g")
    queue.send("b", "g")
    (held,) = queue.receive(1)
    queue.set(DelaySeconds=900)
    queue.send("c", "g")
    assert queue.counts() == (1, 1, 1)
    queue.purge_queue()
    assert queue.counts() == (0, 0, 0)
    queue.set(DelaySeconds=0)
    queue.send("a", "g")
    queue.delete(held)
    assert queue.bodies() == ["a"]


def test_a_fifo_message_needs_its_group_and_deduplication_id(sqs):
    queue = Queue(sqs, fifo=True)
    with refused("MissingParameter"):
        queue.send()
    with refused(INVALID):
        queue.send_message(MessageBody="m", MessageGroupId="g")
    for parameters in ({"DelaySeconds": 2}, {"MessageAttributes": {"falconq.priority": text("high")}}):
        with refused(INVALID):
            queue.send("m", "g", **parameters)
    good = {"Id": "a", "MessageBody": "m", "MessageGroupId": "g", "MessageDeduplicationId": "d"}
    for lacking in ("MessageGroupId", "MessageDeduplicationId"):
        with refused(INVALID):
            queue.send_message_batch(Entries=[good, {n: v for n, v in good.items() if n != lacking} | {"Id": "b"}])
    assert queue.counts() == (0, 0, 0)
    queue.send("m", "g", DelaySeconds=0)


def test_a_duplicate_send_succeeds_with_the_first_id_and_its_own_digest(sqs):
    queue = Queue(sqs, fifo=True, ContentBasedDeduplication="true")
    first = queue.send_message(MessageBody="a", MessageGroupId="g")
    (message,) = queue.receive()
    identifier = message["Attributes"]["MessageDeduplicationId"]
    assert (identifier, message["Attributes"]["SequenceNumber"]) == (sha256(b"a").hexdigest(), first["SequenceNumber"])
    queue.delete(message)
    repeat = queue.send("b", "other", MessageDeduplicationId=identifier)
    assert (repeat["MessageId"], repeat["SequenceNumber"]) == (first["MessageId"], first["SequenceNumber"])
    assert repeat["MD5OfMessageBody"] != first["MD5OfMessageBody"]
    entries = [{"Id": str(index), "MessageBody": body, "MessageGroupId": "g"} for index, body in enumerate("cacdce")]
    numbers = [each["SequenceNumber"] for each in queue.send_message_batch(Entries=entries)["Successful"]]
    assert numbers[1] < numbers[0] == numbers[2] == numbers[4] < numbers[3] < numbers[5]
    assert queue.counts() == (3, 0, 0)
    queue.set(DeduplicationScope="messageGroup")
    for group in "ggh":
        queue.send("same", group)
    assert queue.counts() == (5, 0, 0)


def test_a_fifo_queue_refuses_a_handle_whose_timeout_has_expired(sqs):
    queue = Queue(sqs, fifo=True)
    queue.send("m", "g")
    (first,) = queue.receive(VisibilityTimeout=0)
    with refused(INVALID):
        queue.delete(first)
    (second,) = queue.receive()
    with refused(INVALID):
        queue.hide(first, 0)
    queue.delete(second)
    queue.delete(second)
    assert queue.counts() == (0, 0, 0)


def test_a_receive_takes_as_much_of_one_group_as_it_can(sqs):
    queue = Queue(sqs, fifo=True)
    for body in ("a1", "b1", "a2", "b2", "a3", "a4"):
        queue.send(body, body[0])
    held = queue.receive(3)
    assert [message["Body"] for message in held] == ["a1", "a2", "a3"]
    assert (queue.bodies(), queue.bodies()) == (["b1", "b2"], [])
    queue.hide(held[2], 0)
    assert queue.bodies() == [], "a hidden message holds back the later ones"
    queue.hide(held[0], 0)
    (first,) = queue.receive()
    assert first["Body"] == "a1", "it never holds back an earlier one"
    queue.delete(first)
    queue.delete(held[1])
    assert queue.bodies() == ["a3", "a4"]


def test_the_groups_of_a_standard_queue_take_turns(boto):
    queue = Queue(boto)
    queue.send_message_batch(Entries=[{"Id": str(number), "MessageBody": "none"} for number in range(2)])
    for _ in range(3):
        entries = [{"Id": str(number), "MessageBody": "loud", "MessageGroupId": "loud"} for number in range(10)]
        queue.send_message_batch(Entries=entries)
    queue.send("quiet", "quiet")
    messages = queue.receive(5)
    assert sorted(message["Body"] for message in messages) == ["loud", "loud", "none", "none", "quiet"]
    assert {message["Attributes"].get("MessageGroupId", "none") for message in messages} == {"loud", "none", "quiet"}


def test_a_retried_receive_gets_the_same_handles_until_a_message_changes(sqs):
    queue = Queue(sqs, fifo=True)
    for group in "ab":
        queue.send(group, group)
    first = queue.receive(ReceiveRequestAttemptId="try")
    assert queue.receive(ReceiveRequestAttemptId="try") == first
    assert queue.receive(ReceiveRequestAttemptId="other") == []
    queue.hide(first[0], 0)
    with refused(INVALID):
        queue.receive(ReceiveRequestAttemptId="try")
    (again,) = queue.receive()
    assert (again["Body"], again["Attributes"]["ApproximateReceiveCount"]) == ("a", "2")


def test_a_shorter_delay_does_not_reorder_a_group(boto):
    queue = Queue(boto, fifo=True, DelaySeconds=900)
    queue.send("first", "g")
    queue.set(DelaySeconds=0)
    queue.send("second", "g")
    assert queue.counts() == (0, 0, 2)


def test_a_send_gets_the_default_priority_of_its_topic(boto, node):
    queue = Queue(boto)
    with Client(node.url) as native:
        native.put_topic(queue.name, {"defaultPriority": "high"})
        queue.send("later", MessageAttributes={"falconq.priority": text("low")})
        queue.send("plain")
        queue.send("named", MessageAttributes={"falconq.priority": text("normal")})
        assert [each.priority for each in native.peek(queue.name, count=9).messages] == ["low", "high", "high"]


def test_an_attribute_sets_the_priority_and_native_clients_share_the_queue(boto, node):
    queue = Queue(boto)
    queue.send("later", MessageAttributes={"colour": text("red")})
    queue.send("urgent", MessageAttributes={"falconq.priority": text("high")})
    with refused(INVALID):
        queue.send(MessageAttributes={"falconq.priority": text("highest")})
    (urgent,) = queue.receive(1)
    assert (urgent["Body"], urgent["MessageAttributes"]) == ("urgent", {"falconq.priority": text("high")})
    with Client(node.url) as native:
        (job,) = native.pull(queue.name, "sqs")
        assert (job.message, job.headers) == ("later", {"colour": "red"})
        job.ack()
        native.publish(queue.name, "bell\x07", headers={"from": "native", "not a name": "x", "sqs:sent": "never"})
    (message,) = queue.receive()
    assert (message["Body"], message["MessageAttributes"]) == ("bell\ufffd", {"from": text("native")})


@pytest.mark.parametrize("fifo", [False, True])
def test_a_dead_letter_keeps_its_id_and_its_receive_count_continues(sqs, fifo):
    last = Queue(sqs, fifo=fifo)
    middle = Queue(sqs, fifo=fifo, RedrivePolicy=last.as_target(1), VisibilityTimeout=0)
    source = Queue(sqs, fifo=fifo, RedrivePolicy=middle.as_target(2), VisibilityTimeout=0)
    sent = source.send("m", "g", MessageAttributes={"a": text("1", "Number")})
    (first,) = source.receive()
    assert (source.bodies(), middle.counts(), source.bodies()) == (["m"], (0, 0, 0), [])
    assert (middle.bodies(), middle.bodies()) == (["m"], [])
    (dead,) = last.receive()
    assert (dead["MessageId"], dead["MessageAttributes"]) == (sent["MessageId"], first["MessageAttributes"])
    changed = {name: value for name, value in dead["Attributes"].items() if first["Attributes"].get(name) != value}
    if fifo:
        assert changed.pop("MessageDeduplicationId") == sent["MessageId"]
        del changed["SequenceNumber"], changed["SentTimestamp"]
    assert changed == {"ApproximateReceiveCount": "4", "DeadLetterQueueSourceArn": middle.arn}
    assert source.counts() == middle.counts() == (0, 0, 0)


def test_without_its_dead_letter_queue_a_message_is_redelivered_forever(boto):
    target = Queue(boto)
    source = Queue(boto, RedrivePolicy=target.as_target(), VisibilityTimeout=0)
    target.delete_queue()
    source.send()
    assert [source.bodies() for _ in range(25)] == [["m"]] * 25


def with_dead_letters(client, target, *bodies):
    source = Queue(client, RedrivePolicy=target.as_target())
    for body in bodies:
        source.send(body)
    source.receive(VisibilityTimeout=0)
    assert source.receive() == []
    return source


def ended_task(queue):
    def latest():
        return queue.client.list_message_move_tasks(SourceArn=queue.arn)["Results"][0]

    wait_for("the move task ends", lambda: latest()["Status"] != "RUNNING")
    return latest()


def test_a_move_task_returns_the_visible_messages_to_their_sources_as_new_ones(boto):
    target = Queue(boto)
    one, other = with_dead_letters(boto, target, "deleted", "hidden", "a"), with_dead_letters(boto, target, "b")
    target.delete(target.receive(2)[0])
    (dead,) = target.receive(1, VisibilityTimeout=0)
    boto.start_message_move_task(SourceArn=target.arn)
    task = ended_task(target)
    assert task.pop("StartedTimestamp") > int(dead["Attributes"]["SentTimestamp"])
    assert task == {
        "Status": "COMPLETED",
        "SourceArn": target.arn,
        "ApproximateNumberOfMessagesMoved": 2,
        "ApproximateNumberOfMessagesToMove": 2,
    }
    (moved,) = one.receive()
    assert (moved["Body"], other.bodies(), target.counts()) == ("a", ["b"], (0, 1, 0))
    assert moved["MessageId"] != dead["MessageId"]
    assert moved["Attributes"]["ApproximateReceiveCount"] == "1"
    assert "DeadLetterQueueSourceArn" not in moved["Attributes"]


def test_a_move_task_can_be_cancelled_and_fails_without_a_destination(boto):
    target, destination = Queue(boto), Queue(boto)
    with_dead_letters(boto, target, *"0123456789")
    slowly = {"SourceArn": target.arn, "DestinationArn": destination.arn, "MaxNumberOfMessagesPerSecond": 1}
    handle = boto.start_message_move_task(**slowly)["TaskHandle"]
    (running,) = boto.list_message_move_tasks(SourceArn=target.arn)["Results"]
    assert running.items() >= (slowly | {"TaskHandle": handle, "Status": "RUNNING"}).items()
    with refused(INVALID):
        boto.start_message_move_task(**slowly)
    moved = boto.cancel_message_move_task(TaskHandle=handle)["ApproximateNumberOfMessagesMoved"]
    assert (target.counts()[0], destination.counts()[0]) == (10 - moved, moved)
    boto.start_message_move_task(**slowly)
    destination.delete_queue()
    assert ended_task(target)["FailureReason"] == NO_QUEUE
    tasks = boto.list_message_move_tasks(SourceArn=target.arn, MaxResults=10)["Results"]
    assert [(task["Status"], "TaskHandle" in task) for task in tasks] == [("FAILED", False), ("CANCELLED", False)]
    assert target.counts() == (10 - moved - tasks[0]["ApproximateNumberOfMessagesMoved"], 0, 0)


def test_move_tasks_refuse_what_amazon_refuses(boto):
    target, plain, missing = Queue(boto), Queue(boto), "arn:aws:sqs:us-east-1:000000000000:missing"
    with_dead_letters(boto, target)
    for parameters in (
        {"SourceArn": plain.arn},
        {"SourceArn": "x"},
        {"SourceArn": target.arn, "MaxNumberOfMessagesPerSecond": 501},
        {"SourceArn": target.arn, "DestinationArn": Queue(boto, fifo=True).arn},
    ):
        with refused(INVALID):
            boto.start_message_move_task(**parameters)
    for parameters in ({"SourceArn": missing}, {"SourceArn": target.arn, "DestinationArn": missing}):
        with refused("ResourceNotFoundException", 404):
            boto.start_message_move_task(**parameters)
    with refused(INVALID):
        boto.cancel_message_move_task(TaskHandle="foobar")
    for arn in (missing, target.arn):
        with refused("ResourceNotFoundException", 404):
            boto.cancel_message_move_task(TaskHandle=TaskHandle("unknown", arn).text())
    target.send("sent directly")
    boto.start_message_move_task(SourceArn=target.arn)
    assert (ended_task(target)["FailureReason"], target.bodies()) == (
        "CouldNotDetermineMessageSource",
        ["sent directly"],
    )


def test_move_tasks_work_in_the_query_protocol(boto, node):
    def call(action, **parameters):
        with urlopen(sqs_url(node), urlencode({"Action": action, **parameters}).encode()) as response:
            return ET.fromstring(response.read()).find(f"{{*}}{action}Result")

    target, destination = Queue(boto), Queue(boto)
    with_dead_letters(boto, target, *"0123456789")
    slowly = {"SourceArn": target.arn, "DestinationArn": destination.arn, "MaxNumberOfMessagesPerSecond": "1"}
    handle = call("StartMessageMoveTask", **slowly).findtext("{*}TaskHandle")
    (task,) = call("ListMessageMoveTasks", SourceArn=target.arn)
    running = slowly | {"TaskHandle": handle, "Status": "RUNNING"}
    assert {name: task.findtext(f"{{*}}{name}") for name in running} == running
    moved = int(call("CancelMessageMoveTask", TaskHandle=handle).findtext("{*}ApproximateNumberOfMessagesMoved"))
    assert (target.counts()[0], destination.counts()[0]) == (10 - moved, moved)
