"""Edge cases in which the endpoint follows Amazon SQS's published responses, including texts that programs match."""

import json
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest
from botocore.exceptions import ClientError

from falconq_cluster.server.sqs.names import TaskHandle
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import INVALID, Queue, refused, sqs_address, sqs_client, sqs_url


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
    return sqs_client(sqs_url(node))


def text_of(action, *arguments, **parameters):
    with pytest.raises(ClientError) as caught:
        action(*arguments, **parameters)
    return caught.value.response["Error"]["Message"]


def invalid(parameter, value, reason):
    return f"Value {value} for parameter {parameter} is invalid. Reason: {reason}"


def test_errors_of_messages_have_amazons_texts(sqs):
    queue, fifo = Queue(sqs, MaximumMessageSize=1024), Queue(sqs, fifo=True)
    too_long = "Reason: Message must be shorter than 1024 bytes."
    assert text_of(queue.send, "") == "The request must contain the parameter MessageBody."
    assert text_of(queue.send, "m" * 1025) == f"One or more parameters are invalid. {too_long}"
    (failed,) = queue.send_message_batch(Entries=[{"Id": "a", "MessageBody": "m" * 1025}])["Failed"]
    assert failed["Message"] == f"One or more parameters cannot be validated. {too_long}"
    assert text_of(queue.send, MessageAttributes={"a": {"DataType": "String", "StringValue": ""}}) == (
        "Message (user) attribute 'a' must contain a non-empty value of type 'String'."
    )
    rule = "MessageGroupId can only include alphanumeric and punctuation characters. 1 to 128 in length."
    assert text_of(queue.send, "m", "g" * 129) == invalid("MessageGroupId", "g" * 129, rule)
    assert text_of(queue.send, "m", "\x00" * 5000) == invalid("MessageGroupId", "\ufffd" * 1024 + "…", rule)
    assert text_of(fifo.send, "m", "g", DelaySeconds=2) == invalid(
        "DelaySeconds", 2, "The request include parameter that is not valid for this queue type."
    )
    assert text_of(queue.receive, 11) == invalid("MaxNumberOfMessages", 11, "Must be between 1 and 10, if provided.")
    assert text_of(queue.receive, WaitTimeSeconds=21) == invalid(
        "WaitTimeSeconds", 21, "Must be >= 0 and <= 20, if provided."
    )
    assert text_of(queue.delete_message_batch, Entries=[{"Id": f"{n}"} for n in range(11)]) == (
        "Maximum number of entries per request are 10. You have sent 11."
    )
    assert (
        text_of(queue.delete, {"ReceiptHandle": "x"}) == 'The input receipt handle "x" is not a valid receipt handle.'
    )
    fifo.send("m", "g")
    (message,) = fifo.receive(VisibilityTimeout=0)
    handle = message["ReceiptHandle"]
    assert text_of(fifo.delete, message) == invalid("ReceiptHandle", handle, "The receipt handle has expired.")


def test_errors_of_queues_have_amazons_texts(sqs):
    queue, fifo = Queue(sqs), Queue(sqs, fifo=True)
    version = " for this wsdl version" if sqs.meta.service_model.protocol == "query" else ""
    assert text_of(sqs.get_queue_url, QueueName="none") == f"The specified queue does not exist{version}."
    assert text_of(Queue, sqs, queue.name, DelaySeconds=1) == (
        "A queue already exists with the same name and a different value for attribute DelaySeconds"
    )
    assert text_of(queue.set, FifoQueue="true") == "Unknown Attribute FifoQueue."
    assert text_of(queue.set, DeduplicationScope="queue") == (
        "You can specify the DeduplicationScope only when FifoQueue is set to true."
    )
    assert text_of(queue.set, DelaySeconds=901) == "Invalid value for the parameter DelaySeconds."
    assert text_of(fifo.set, FifoQueue="false") == (
        "Invalid value for the parameter FifoQueue. Reason: Modifying queue type is not supported."
    )
    policy = json.dumps({"deadLetterTargetArn": "x", "maxReceiveCount": 1})
    assert text_of(queue.set, RedrivePolicy=policy) == invalid(
        "RedrivePolicy", policy, "Invalid value for deadLetterTargetArn."
    )
    assert text_of(queue.remove_permission, Label="a") == invalid("Label", "a", "can't find label.")


def test_errors_of_move_tasks_have_amazons_texts(boto):
    target = Queue(boto)
    start, cancel, gone = boto.start_message_move_task, boto.cancel_message_move_task, f"{target.arn}-gone"
    assert text_of(start, SourceArn=target.arn) == "Source queue must be configured as a Dead Letter Queue."
    Queue(boto, RedrivePolicy=target.as_target())
    absent = "The resource that you specified for the {} parameter doesn't exist."
    assert text_of(start, SourceArn=gone) == absent.format("SourceArn")
    assert text_of(start, SourceArn=target.arn, DestinationArn=gone) == absent.format("DestinationArn")
    assert text_of(cancel, TaskHandle="x") == "Value for parameter TaskHandle is invalid."
    assert text_of(cancel, TaskHandle=TaskHandle("x", target.arn).text()) == "Task does not exist."
    with refused(INVALID) as caught:
        cancel(TaskHandle=start(SourceArn=target.arn)["TaskHandle"])
    assert caught.match("Only active tasks can be cancelled.")


def test_an_attribute_name_may_have_letters_of_any_alphabet(sqs):
    queue, value = Queue(sqs), {"DataType": "String", "StringValue": "v"}
    sent = queue.send(MessageAttributes={"größe.1": value})
    (message,) = queue.receive()
    assert message["MessageAttributes"] == {"größe.1": value}
    assert message["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"]
    with refused(INVALID):
        queue.send(MessageAttributes={"a§": value})


def test_a_batch_result_has_no_empty_list_and_names_a_deleted_message_by_its_handle(sqs):
    queue = Queue(sqs)
    assert "Failed" not in queue.send_message_batch(Entries=[{"Id": "a", "MessageBody": "m"}])
    (message,) = queue.receive()
    queue.delete(message)
    gone = "Message does not exist or is not available for visibility timeout change"
    assert text_of(queue.hide, message, 5) == invalid("ReceiptHandle", message["ReceiptHandle"], f"{gone}.")
    entry = {"Id": "a", "ReceiptHandle": message["ReceiptHandle"], "VisibilityTimeout": 5}
    result = queue.change_message_visibility_batch(Entries=[entry])
    assert result["Failed"] == [{"Id": "a", "SenderFault": True, "Code": "ReceiptHandleIsInvalid", "Message": gone}]
    assert "Successful" not in result


def test_removing_the_kms_key_also_removes_its_reuse_period(boto):
    queue = Queue(boto, KmsMasterKeyId="key", KmsDataKeyReusePeriodSeconds=6000)
    queue.set(KmsMasterKeyId="", KmsDataKeyReusePeriodSeconds=300)
    assert queue.attributes("KmsMasterKeyId", "KmsDataKeyReusePeriodSeconds") == {}


def fifo_with(client, *bodies):
    """Returns a FIFO queue with these messages, each in the group of its first letter."""
    queue = Queue(client, fifo=True)
    for body in bodies:
        queue.send(body, body[0])
    return queue


def test_a_group_that_becomes_visible_again_follows_one_that_was_waiting(boto):
    queue = fifo_with(boto, "a1", "b1", "b2", "c1", "a2", "c2")
    assert queue.bodies(3, VisibilityTimeout=0) == ["a1", "a2", "b1"]
    assert queue.bodies() == ["c1", "c2", "a1", "a2", "b1", "b2"]


def test_a_redelivery_waits_for_the_turn_of_its_group(boto):
    queue = fifo_with(boto, "a1", "b1", "c1", "d1")
    queue.hide(queue.receive(1)[0], 0)
    assert [queue.bodies(1) for _ in range(4)] == [["b1"], ["c1"], ["d1"], ["a1"]]


def test_an_attempt_cannot_be_retried_after_one_of_its_messages_was_deleted(boto):
    queue = fifo_with(boto, "a1", "b1")
    queue.delete(queue.receive(1, ReceiveRequestAttemptId="try")[0])
    reason = "The receiveRequestAttemptId is not valid anymore since the receive call is not retryable."
    with refused(INVALID) as caught:
        queue.receive(ReceiveRequestAttemptId="try", WaitTimeSeconds=5)
    assert caught.value.response["Error"]["Message"] == invalid("ReceiveRequestAttemptId", "try", reason)
    assert queue.bodies() == ["b1"]


def test_xml_has_the_form_that_simple_clients_search_for(boto):
    def get(url):
        try:
            response = build_opener(ProxyHandler({})).open(url, timeout=30)
        except HTTPError as error:
            response = error
        with response:
            return response.read().decode()

    url = Queue(boto).url
    assert "<ReceiveMessageResult/>" in get(f"{url}?Action=ReceiveMessage")
    assert "<Message>The action Fly is not valid for this endpoint.</Message>" in get(f"{url}?Action=Fly")
    assert "<UnknownOperationException>" in get(url)
