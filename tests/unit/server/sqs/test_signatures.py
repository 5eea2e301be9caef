"""Signature Version 4, against requests that botocore has signed."""

import pytest
from botocore.auth import SigV4QueryAuth

from falconq_cluster.server.sqs.protocol.errors import AwsError
from falconq_cluster.server.sqs.protocol.signatures import SKEW_MS_MAX, region_of
from tests.unit.server.sqs.signing import KEYS, read_signature, signed


def outcome(request, **changes):
    try:
        return read_signature(**request | changes).is_made_with("secret")
    except AwsError as error:
        return error.kind.code


@pytest.mark.parametrize("target", ["/", "/000000000000/a.fifo", "/a%20b//c/../", "/?b=%C3%BC%20&a=2&a=1&empty="])
def test_a_signed_request_passes_only_with_its_secret(target):
    request = signed(target)
    signature = read_signature(**request)
    assert (signature.access_key_id, signature.is_made_with("secret")) == ("name", True)
    assert not signature.is_made_with("other")
    assert region_of(request["headers"], request["query"]) == "eu-west-1"


def test_no_part_of_a_request_can_be_changed():
    request = signed()
    for changes in ({"method": "GET"}, {"path": "/other"}, {"query": "Action=PurgeQueue"}, {"body": b"{ }"}):
        assert outcome(request, **changes) is False
    for name in ("Host", "X-Amz-Target"):
        headers = request["headers"].copy()
        headers[name] = "other"
        assert outcome(request, headers=headers) is False
    assert outcome(request, service="sns") == "SignatureDoesNotMatch"


def test_an_action_cannot_be_added_to_a_request_that_was_signed_without_one():
    request = signed(headers={})
    request["headers"]["X-Amz-Target"] = "AmazonSQS.PurgeQueue"
    assert outcome(request) == "IncompleteSignature"


def test_a_signature_is_valid_for_fifteen_minutes_in_both_directions():
    request = signed()
    request["headers"]["Authorization"] += ", Expires=604800"
    for sign in (1, -1):
        assert outcome(request, now_ms=request["now_ms"] + sign * SKEW_MS_MAX) is True
        assert outcome(request, now_ms=request["now_ms"] + sign * (SKEW_MS_MAX + 1)) == "SignatureDoesNotMatch"


def test_a_presigned_url_is_valid_for_the_time_that_it_names():
    request = signed("/?Action=ListQueues", SigV4QueryAuth(KEYS, "sqs", "eu-west-1", 3600), {}, b"")
    assert outcome(request, now_ms=request["now_ms"] + 3_600_000) is True
    assert outcome(request, now_ms=request["now_ms"] + 3_600_001) == "SignatureDoesNotMatch"
    assert outcome(request, query=request["query"].replace("Expires=3600", "Expires=9999")) is False


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("Authorization", "Bearer token"),
        ("Authorization", "AWS4-HMAC-SHA256 Credential=name, Signature=\udcff"),
        ("X-Amz-Date", "20301341T000000Z"),
        ("X-Amz-Date", ""),
    ],
)
def test_an_incomplete_signature_is_refused(name, value):
    request = signed()
    request["headers"][name] = value
    assert outcome(request) == "IncompleteSignature"


def test_the_time_may_be_in_the_date_header():
    request = signed(headers={"Date": "replaced by the signer"})
    assert "X-Amz-Date" not in request["headers"]
    assert outcome(request) is True
    assert outcome(request, now_ms=request["now_ms"] + SKEW_MS_MAX + 1) == "SignatureDoesNotMatch"
    request["headers"]["Date"] = "yesterday"
    assert outcome(request) == "IncompleteSignature"


def test_the_host_must_be_signed_even_if_the_request_has_none():
    request = signed()
    del request["headers"]["Host"]
    request["headers"]["Authorization"] = request["headers"]["Authorization"].replace("host;", "")
    assert outcome(request) == "IncompleteSignature"
