"""The SQS actions on queues, in both protocols, on one node."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from urllib.error import HTTPError
from urllib.request import Request, urlopen
from xml.etree import ElementTree as ET

import pytest

from falconq_cluster.client import Client
from falconq_cluster.client.errors import BadRequest
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import INVALID, NO_QUEUE, Queue, refused, sqs_address, sqs_client, sqs_url

DEFAULTS = {
    "ApproximateNumberOfMessages": "0",
    "ApproximateNumberOfMessagesDelayed": "0",
    "ApproximateNumberOfMessagesNotVisible": "0",
    "DelaySeconds": "0",
    "MaximumMessageSize": "1048576",
    "MessageRetentionPeriod": "345600",
    "ReceiveMessageWaitTimeSeconds": "0",
    "SqsManagedSseEnabled": "true",
    "VisibilityTimeout": "30",
}
FIFO_DEFAULTS = {
    "FifoQueue": "true",
    "ContentBasedDeduplication": "false",
    "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("sqs"), sqs_address=sqs_address()) as started:
        yield started
        assert "request_failed" not in started.log.read_text()


@pytest.fixture(scope="module", params=["json", "query"])
def sqs(request, node):
    return sqs_client(sqs_url(node), request.param)


@pytest.fixture(scope="module")
def native(node):
    with Client(node.url) as client:
        yield client


def raw(url, data=None, **headers):
    """Returns the status, headers and body of a request that no SDK would send."""
    request = Request(url, data, {name.replace("_", "-"): value for name, value in headers.items()})
    try:
        with urlopen(request, timeout=60) as response:
            return response.status, response.headers, response.read()
    except HTTPError as error:
        with error:
            return error.status, error.headers, error.read()


def xml_texts(body, name):
    return [element.text for element in ET.fromstring(body).iterfind(f".//{{*}}{name}")]


def names(response, member="QueueUrls"):
    return [url.rpartition("/")[2] for url in response.get(member, [])]


@pytest.mark.parametrize("fifo", [False, True])
def test_a_new_queue_has_amazons_defaults(sqs, node, fifo):
    queue = Queue(sqs, fifo=fifo)
    shown = queue.attributes()
    assert shown.pop("CreatedTimestamp") == shown.pop("LastModifiedTimestamp")
    assert shown == DEFAULTS | {"QueueArn": queue.arn} | (FIFO_DEFAULTS if fifo else {})
    assert queue.url == f"{sqs_url(node)}/000000000000/{queue.name}"
    assert sqs.get_queue_url(QueueName=queue.name)["QueueUrl"] == queue.url


def test_only_the_named_attributes_are_returned(sqs):
    queue = Queue(sqs, VisibilityTimeout=7)
    assert queue.attributes("VisibilityTimeout", "Policy") == {"VisibilityTimeout": "7"}
    assert "Attributes" not in queue.get_queue_attributes()
    for name in ("Colour", "FifoQueue"):
        with refused("InvalidAttributeName"):
            queue.attributes(name)


def test_creating_a_queue_again_compares_only_the_given_attributes(sqs):
    queue = Queue(sqs, DelaySeconds=1)
    queue.set(VisibilityTimeout=60, Policy='{"Statement": []}')
    queue.tag_queue(Tags={"team": "a"})
    for same in ({}, {"DelaySeconds": "1", "MaximumMessageSize": "1048576"}, {"Policy": '{"Statement":[]}'}):
        assert sqs.create_queue(QueueName=queue.name, Attributes=same)["QueueUrl"] == queue.url
    assert sqs.create_queue(QueueName=queue.name, tags={"team": "a"})["QueueUrl"] == queue.url
    for different in ({"Attributes": {"VisibilityTimeout": "30"}}, {"tags": {"team": "b"}}):
        with refused("QueueAlreadyExists") as caught:
            sqs.create_queue(QueueName=queue.name, **different)
        assert caught.type is sqs.exceptions.QueueNameExists


def test_an_invalid_queue_is_not_created(sqs):
    for name, attributes, code in [
        ("", {}, INVALID),
        ("bad.name", {}, INVALID),
        ("bad/name", {}, INVALID),
        ("b" * 81, {}, INVALID),
        ("b" * 76 + ".fifo", {"FifoQueue": "true"}, INVALID),
        ("bad.fifo", {}, INVALID),
        ("bad", {"FifoQueue": "true"}, INVALID),
        ("bad", {"FifoQueue": "false"}, "InvalidAttributeName"),
        ("bad", {"ContentBasedDeduplication": "false"}, "InvalidAttributeName"),
        ("bad", {"QueueArn": "x"}, "InvalidAttributeName"),
        ("bad", {"VisibilityTimeout": "43201"}, "InvalidAttributeValue"),
        ("bad", {"DelaySeconds": "1.5"}, "InvalidAttributeValue"),
        ("bad", {"MessageRetentionPeriod": "59"}, "InvalidAttributeValue"),
        ("bad", {"MaximumMessageSize": "1023"}, "InvalidAttributeValue"),
        ("bad", {"Policy": "{"}, "InvalidAttributeValue"),
        ("bad", {"RedriveAllowPolicy": '{"redrivePermission": "byQueue"}'}, INVALID),
        ("bad.fifo", {"FifoQueue": "True", "FifoThroughputLimit": "perMessageGroupId"}, "InvalidAttributeValue"),
    ]:
        with refused(code):
            sqs.create_queue(QueueName=name, Attributes=attributes)
    assert "QueueUrls" not in sqs.list_queues(QueueNamePrefix="b")


def test_the_type_of_a_queue_cannot_change(sqs):
    with refused("InvalidAttributeName"):
        Queue(sqs).set(FifoQueue="true")
    fifo = Queue(sqs, fifo=True)
    with refused("InvalidAttributeValue"):
        fifo.set(FifoQueue="false", DelaySeconds=5)
    fifo.set(FifoQueue="true", ContentBasedDeduplication="True")
    assert fifo.attributes("DelaySeconds", "ContentBasedDeduplication") == {
        "DelaySeconds": "0",
        "ContentBasedDeduplication": "true",
    }


def test_the_two_kinds_of_encryption_replace_each_other(sqs):
    queue, kinds = Queue(sqs), ("KmsMasterKeyId", "KmsDataKeyReusePeriodSeconds", "SqsManagedSseEnabled")
    queue.set(KmsMasterKeyId="key")
    assert queue.attributes(*kinds) == dict(zip(kinds, ("key", "300", "false"), strict=True))
    queue.set(SqsManagedSseEnabled="true")
    assert queue.attributes(*kinds) == {"SqsManagedSseEnabled": "true"}
    with refused("InvalidAttributeName"):
        queue.set(KmsMasterKeyId="key", SqsManagedSseEnabled="true")


def test_no_action_creates_or_finds_a_deleted_queue(sqs, native):
    queue = Queue(sqs)
    queue.send()
    (message,) = queue.receive()
    queue.delete_queue()
    for action in (queue.send, queue.receive, queue.attributes, queue.purge_queue, queue.delete_queue):
        with refused(NO_QUEUE) as caught:
            action()
        assert caught.type is sqs.exceptions.QueueDoesNotExist
    assert queue.name not in native.topics()
    again = Queue(sqs, queue.name)
    again.send("new")
    again.receive()
    with refused("ReceiptHandleIsInvalid", 404):
        again.delete(message)
    assert again.counts() == (0, 1, 0)


def test_queues_are_listed_by_name_and_paged_only_on_request(sqs, native):
    prefix = f"-{sqs.meta.service_model.protocol}"
    expected = [prefix + end for end in ("-", "0", "A", "_", "a")]
    for name in reversed(expected):
        Queue(sqs, name)
    native.publish("no-queue", 1)
    whole = sqs.list_queues(QueueNamePrefix=prefix)
    assert (names(whole), whole.get("NextToken")) == (expected, None)
    pages = sqs.get_paginator("list_queues").paginate(QueueNamePrefix=prefix, PaginationConfig={"PageSize": 2})
    assert [names(page) for page in pages] == [expected[:2], expected[2:4], expected[4:]]
    everything = names(sqs.list_queues(QueueNamePrefix=""))
    assert everything == sorted(everything)
    assert "no-queue" not in everything
    for bad in ({"MaxResults": 0}, {"MaxResults": 1001}, {"NextToken": "x"}):
        with refused(INVALID):
            sqs.list_queues(**bad)


def test_a_queue_whose_name_begins_with_a_hyphen_works_for_both_kinds_of_client(sqs, native):
    queue = Queue(sqs, f"-hyphen-{sqs.meta.service_model.protocol}")
    native.publish(f"_.{queue.name}", "hello")
    assert queue.bodies() == ["hello"]


def test_tags_are_merged_and_removed(sqs):
    url = sqs.create_queue(QueueName=f"tags-{id(sqs)}", tags={"a": "1", "b": "<2>"})["QueueUrl"]
    sqs.tag_queue(QueueUrl=url, Tags={"a": "", "A": "3"})
    assert sqs.list_queue_tags(QueueUrl=url)["Tags"] == {"a": "", "A": "3", "b": "<2>"}
    for bad in ({str(number): "" for number in range(48)}, {"k" * 129: ""}, {"aws:own": ""}, {"k": "\x01"}):
        with refused(INVALID):
            sqs.tag_queue(QueueUrl=url, Tags=bad)
    sqs.untag_queue(QueueUrl=url, TagKeys=["a", "A", "b", "unknown"])
    assert "Tags" not in sqs.list_queue_tags(QueueUrl=url)


def test_concurrent_changes_lose_no_update(sqs):
    queue = Queue(sqs)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: queue.tag_queue(Tags={str(number): ""}), range(24)))
    assert len(queue.list_queue_tags()["Tags"]) == 24


def test_permissions_are_statements_of_the_policy(sqs):
    queue, accounts = Queue(sqs), ["111111111111", "222222222222"]
    queue.add_permission(Label="one", AWSAccountIds=accounts, Actions=["ReceiveMessage"])
    assert json.loads(queue.attributes()["Policy"]) == {
        "Version": "2008-10-17",
        "Id": f"{queue.arn}/SQSDefaultPolicy",
        "Statement": [
            {
                "Sid": "one",
                "Effect": "Allow",
                "Principal": {"AWS": [f"arn:aws:iam::{account}:root" for account in accounts]},
                "Action": "SQS:ReceiveMessage",
                "Resource": queue.arn,
            }
        ],
    }
    for label, ids, actions in (("one", accounts, ["*"]), ("two", ["1"], ["*"]), ("two", accounts, ["Fly"])):
        with refused(INVALID):
            queue.add_permission(Label=label, AWSAccountIds=ids, Actions=actions)
    queue.remove_permission(Label="one")
    assert "Policy" not in queue.attributes()
    with refused(INVALID):
        queue.remove_permission(Label="one")


def test_a_redrive_policy_needs_an_existing_queue_of_the_same_type_that_allows_it(sqs):
    queue, target, other = Queue(sqs), Queue(sqs), Queue(sqs)
    picky = Queue(sqs, RedriveAllowPolicy=json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": [other.arn]}))
    for policy in (
        Queue(sqs, fifo=True).as_target(),
        queue.as_target(),
        picky.as_target(),
        target.as_target(0),
        target.as_target(1001),
        target.as_target().replace(target.name, "missing"),
        json.dumps({"deadLetterTargetArn": "dummy", "maxReceiveCount": 1}),
        json.dumps({"deadLetterTargetArn": target.arn}),
    ):
        with refused(INVALID):
            queue.set(RedrivePolicy=policy)
    other.set(RedrivePolicy=picky.as_target())
    assert other.attributes()["RedrivePolicy"] == picky.as_target()
    queue.set(RedrivePolicy=target.as_target('"5"'))
    assert json.loads(queue.attributes()["RedrivePolicy"])["maxReceiveCount"] == 5
    assert names(target.list_dead_letter_source_queues(), "queueUrls") == [queue.name]
    queue.set(RedrivePolicy="")
    assert "RedrivePolicy" not in queue.attributes()
    assert names(target.list_dead_letter_source_queues(), "queueUrls") == []


def test_an_existing_topic_becomes_a_queue_without_changing_for_its_other_consumers(sqs, native):
    name = f"adopted-{sqs.meta.service_model.protocol}"
    native.publish(name, {"n": 1})
    before = native.topic(name)
    queue = Queue(sqs, name, MessageRetentionPeriod=60, VisibilityTimeout=5)
    assert queue.bodies() == ['{"n":1}']
    with pytest.raises(BadRequest, match="SetQueueAttributes"):
        native.put_consumer(name, "sqs", {"leaseMs": 1000})
    queue.delete_queue()
    assert native.topic(name) == before
    assert [job.message for job in native.pull(name, "other")] == [{"n": 1}]
    with refused(NO_QUEUE):
        queue.receive()


def test_urls_follow_the_host_and_only_their_last_segment_counts(node):
    sqs = sqs_client(sqs_url(node).replace("127.0.0.1", "localhost"), region="eu-west-1")
    queue = Queue(sqs)
    assert queue.url.startswith("http://localhost:")
    assert queue.attributes()["QueueArn"] == queue.arn.replace("us-east-1", "eu-west-1")
    for url in (queue.name, f"https://sqs.example/123456789012/{queue.name}/"):
        sqs.send_message(QueueUrl=url, MessageBody="m")
    assert queue.counts() == (2, 0, 0)


def test_the_query_protocol_works_by_get_on_a_queues_path(node):
    queue = Queue(sqs_client(sqs_url(node)), fifo=True, ContentBasedDeduplication="true")
    entry = "SendMessageBatchRequestEntry"
    entries = "&".join(
        f"{entry}.{n}.Id={n}&{entry}.{n}.MessageBody={n}&{entry}.{n}.MessageGroupId={n}" for n in (10, 2)
    )
    status, headers, body = raw(f"{queue.url}?Action=SendMessageBatch&{entries}")
    assert (status, headers["Content-Type"], xml_texts(body, "Id")) == (200, "text/xml", ["2", "10"])
    assert xml_texts(body, "RequestId") == [headers["x-amzn-RequestId"]]
    _, _, body = raw(f"{queue.url}?Action=GetQueueAttributes&AttributeName=ApproximateNumberOfMessages")
    assert xml_texts(body, "Value") == ["2"]
    _, _, body = raw(f"{sqs_url(node)}/?Action=ListMessageMoveTasks&SourceArn={queue.arn}")
    assert xml_texts(body, "ListMessageMoveTasksResult") == [None]


def test_requests_with_identical_headers_may_name_different_actions(node):
    queue = Queue(sqs_client(sqs_url(node)))
    with closing(HTTPConnection(node.settings["sqs_address"], timeout=60)) as connection:
        for action in ("SendMessage", "SendMessage", "DeleteQueue"):
            connection.request("POST", f"/{queue.name}", f"Action={action}&MessageBody=m".encode())
            response = connection.getresponse()
            assert (response.status, f"<{action}Response".encode() in response.read()) == (200, True)


def test_malformed_requests_get_amazons_errors(node):
    queue, root = Queue(sqs_client(sqs_url(node))), sqs_url(node) + "/"
    for url, data, status, code in [
        (queue.url, b"Action=Fly%3C%01", 400, "InvalidAction"),
        (queue.url, b"Action=ListQueues", 400, "InvalidAction"),
        (queue.url, b"Action=SendMessage", 400, "MissingParameter"),
        (root, b"Action=SendMessage&MessageBody=m", 400, "MissingParameter"),
        (queue.url, b"Action=SendMessage&MessageBody=%zz", 400, "MalformedQueryString"),
        (queue.url, b"Action=SendMessage&MessageBody=%ff", 400, "MalformedQueryString"),
        (queue.url, b"Action=SendMessage&MessageBody=m&DelaySeconds=soon", 400, INVALID),
        (queue.url, b"Action=SendMessage&MessageBody=m" + b"&a=1" * 5000, 400, INVALID),
        (queue.url, b"Action=SendMessage&MessageBody=" + b"m" * 2**23, 413, "RequestEntityTooLarge"),
    ]:
        found, _, body = raw(url, data)
        assert (found, xml_texts(body, "Code")) == (status, [code])
    for action, data, code in [
        ("Fly", b"{}", "UnknownOperationException"),
        ("SendMessage", b"{", "SerializationException"),
        ("SendMessage", b'{"x":' + b"[" * 100_000, "SerializationException"),
        ("SendMessage", b'{"MessageBody": 1}', INVALID),
        ("SendMessage", rb'{"MessageBody": "\ud800 and more"}', "InvalidMessageContents"),
        ("SendMessageBatch", b'{"Entries":[' + b"{}," * 100_000 + b"{}]}", INVALID),
    ]:
        status, headers, body = raw(queue.url, data, X_Amz_Target=f"AmazonSQS.{action}")
        assert (status, headers["x-amzn-query-error"]) == (400, f"{code};Sender")
        assert json.loads(body)["__type"].startswith("com.amazonaws.sqs#")
    assert queue.counts() == (0, 0, 0)


def test_the_origin_checks_probes_and_metrics_of_the_native_port_apply(node):
    queue = Queue(sqs_client(sqs_url(node)))
    for headers in ({"Origin": "https://other.example"}, {"Host": "rebound.example"}):
        status, _, body = raw(queue.url, b"Action=SendMessage&MessageBody=m", **headers)
        assert (status, xml_texts(body, "Code")) == (403, ["AccessDenied"])
    assert queue.counts() == (0, 0, 0)
    assert raw(f"{sqs_url(node)}/readyz")[0] == 200
    assert raw(f"{sqs_url(node)}/v1/cluster")[0] == 404
    assert b'route="sqs:CreateQueue"' in raw(f"{node.url}/metrics")[2]


def test_a_queue_that_is_created_again_on_its_topic_has_none_of_the_earlier_messages(node, native):
    boto = sqs_client(sqs_url(node))
    native.put_topic("again", {"partitions": 2})
    queue = Queue(boto, "again")
    for body in "abc":
        queue.send(body)
    for message in queue.receive():
        queue.delete(message)
    queue.delete_queue()
    native.publish("again", "between")
    assert Queue(boto, "again").bodies() == ["between"]
    assert len(native.pull("again", "audit", count=10)) == 4


def test_a_queue_on_an_existing_topic_has_the_retention_that_it_reports(node, native):
    def retention_s(queue):
        return int(queue.attributes()["MessageRetentionPeriod"]), native.topic(queue.name).settings["retention"][
            "ms"
        ] // 1000

    boto = sqs_client(sqs_url(node))
    for name in ("brief", "asked"):
        native.put_topic(name, {"retention": {"ms": 3000, "messages": 500}})
    assert retention_s(Queue(boto, "brief")) == (3, 3)
    queue = Queue(boto, "asked", MessageRetentionPeriod=1209600)
    assert retention_s(queue) == (1209600, 1209600)
    assert native.topic("asked").settings["retention"]["messages"] == 500
    queue.set(MessageRetentionPeriod=60)
    assert retention_s(queue) == (1209600, 1209600)
    for seconds in (60, 1209600):
        assert Queue(boto, "asked", MessageRetentionPeriod=seconds).url == queue.url
    owned = Queue(boto)
    native.put_topic(owned.name, {"retention": {"ms": 7_200_000}})
    assert retention_s(owned) == (7200, 7200)
