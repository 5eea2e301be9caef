"""The SQS port behind a proxy, and with browsers and clients that differ from Amazon's SDKs."""

import json
import re
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from falconq_cluster.client import Client
from tests.cluster.support.nginx import nginx
from tests.cluster.support.pages import DOCS, FENCED
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import NO_QUEUE, Queue, refused, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS

ADMIN = "an-admin-token-only-for-these-tests"
PAGE = "https://app.example"
FORM = {"Content-Type": "application/x-www-form-urlencoded; charset=utf-8"}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = {"admin_token": ADMIN, "sqs_address": sqs_address(), "cors_origins": PAGE}
    with single_node(tmp_path_factory.mktemp("sqs"), token=ADMIN, **settings) as started:
        yield started


def keys_of(node, name, **options):
    with Client(node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as admin:
        pair = admin.create_token(name, ["admin"], **options).keys
    return pair.access_key_id, pair.secret_access_key


@pytest.fixture(scope="module")
def keys(node):
    return keys_of(node, "owner")


def post(url, keys, body, headers, unsigned=()):
    """Signs and sends a request, and returns the status, headers and text of its response."""
    request = AWSRequest("POST", url, headers, body)
    SigV4Auth(Credentials(*keys), "sqs", "us-east-1").add_auth(request)
    connection = HTTPConnection(urlsplit(url).netloc, timeout=DEADLINE_SECONDS)
    try:
        connection.request("POST", urlsplit(url).path or "/", body, dict(request.headers) | dict(unsigned))
        response = connection.getresponse()
        return response.status, response.headers, response.read().decode()
    finally:
        connection.close()


def use_queue_under(endpoint, keys):
    for slash in ("", "/") if endpoint.endswith("/sqs") else ("",):
        dead, queue = (Queue(sqs_client(endpoint + slash, keys=keys)) for _ in range(2))
        assert queue.url == f"{endpoint.rstrip('/')}/000000000000/{queue.name}"
        queue.set(RedrivePolicy=dead.as_target())
        # Ruby's SDK sends its requests to the queue's URL.
        sqs_client(queue.url, keys=keys).send_message(QueueUrl=queue.url, MessageBody="m")
        sources = sqs_client(dead.url, keys=keys).list_dead_letter_source_queues(QueueUrl=dead.url)
        assert (queue.bodies(), sources["queueUrls"]) == (["m"], [queue.url])


def test_the_documented_proxy_serves_signed_requests_under_a_path(node, keys, tmp_path):
    _, text = (
        text for language, text in FENCED.findall((DOCS / "operate/proxies.md").read_text()) if language == "nginx"
    )
    text = re.sub(r"localhost:932\d", node.settings["sqs_address"], text)
    upstream, locations = re.fullmatch(r"(.*)server \{\s*listen 8080;(.*)\}\s*", text, re.DOTALL).groups()
    with nginx(tmp_path, [], locations, http=upstream) as url:
        use_queue_under(f"{url}/sqs", keys)


def test_a_proxy_may_remove_the_path_that_sqs_url_names(node, keys, tmp_path):
    address = sqs_address()
    passing = "proxy_pass http://falconq/; proxy_set_header Host $http_host;"
    locations = f"location /sqs/ {{ {passing} }} location = /sqs {{ {passing} }}"
    with nginx(tmp_path, [f"http://{address}"], locations) as url:
        settings = {"admin_token": ADMIN, "sqs_address": address, "sqs_url": f"{url}/sqs"}
        with single_node(tmp_path, token=ADMIN, **settings) as told:
            use_queue_under(f"{url}/sqs", keys_of(told, "owner"))
    with nginx(tmp_path, [sqs_url(node)], locations) as url, refused("SignatureDoesNotMatch", 403) as caught:
        sqs_client(f"{url}/sqs/", keys=keys).list_queues()
    assert re.search("the path '/'.*sqs_url", str(caught.value))


def test_a_form_is_a_query_request_even_with_a_target_header(node, keys):
    headers = FORM | {"X-Amz-Target": "AmazonSQSv20121105.CreateQueue"}
    status, _, text = post(sqs_url(node), keys, "Action=CreateQueue&QueueName=jobs", headers)
    assert status == 200
    assert "/000000000000/jobs</QueueUrl>" in text


def test_a_json_request_with_a_form_content_type_is_still_read_as_json(node, keys):
    queue = Queue(sqs_client(sqs_url(node), keys=keys))
    text = f"&Action=DeleteQueue&QueueUrl={queue.name}&"
    body = json.dumps({"QueueUrl": queue.url, "MessageBody": text})
    assert post(sqs_url(node), keys, body, {"X-Amz-Target": "AmazonSQS.SendMessage"}, unsigned=FORM)[0] == 200
    assert queue.bodies() == [text]
    assert queue.url in post(sqs_url(node), keys, "", FORM | {"X-Amz-Target": "AmazonSQS.ListQueues"})[2]


def test_an_allowed_origin_may_read_the_headers_that_sdks_use(node, keys):
    asked = {"X-Amz-Target": "AmazonSQS.GetQueueUrl", "Origin": PAGE}
    _, headers, _ = post(sqs_url(node), keys, '{"QueueName": "missing"}', asked)
    assert headers["x-amzn-query-error"] == f"{NO_QUEUE};Sender"
    exposed = headers["Access-Control-Expose-Headers"].split(", ")
    assert {"x-amzn-query-error", "x-amzn-RequestId", "x-amz-retry-after", "Date"} <= set(exposed)


def test_an_sdk_at_the_native_port_is_told_the_right_address(node, keys):
    with refused("405", 405) as caught:
        sqs_client(node.url, keys=keys).list_queues()
    assert "sqs_address" in str(caught.value)
    status, _, text = post(f"{node.url}/000000000000/jobs", keys, "Action=ReceiveMessage", FORM)
    assert (status, "sqs_address" in text) == (404, True)


def test_an_sdk_waits_as_long_as_a_quota_requires(node):
    keys = keys_of(node, "limited", quotas={"bytesPerSecond": 10_000})
    queue = Queue(sqs_client(sqs_url(node), keys=keys))
    patient = sqs_client(sqs_url(node), keys=keys, tries=2)
    queue.send("x" * 35_000)
    with refused("RequestThrottled", 403) as caught:
        queue.send()
    headers = caught.value.response["ResponseMetadata"]["HTTPHeaders"]
    assert 0 <= int(headers["retry-after"]) * 1000 - int(headers["x-amz-retry-after"]) < 1000
    patient.send_message(QueueUrl=queue.url, MessageBody="m")
