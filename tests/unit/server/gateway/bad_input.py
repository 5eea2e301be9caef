"""Invalid requests, each with the refusal that it must get."""

from typing import Any, NamedTuple

MIB = 1 << 20
PUBLISH = "/topic/t/publish"
CONSUME = "/topic/t/consume"
PEEK = "/topic/t/peek"
DEEP = b'{"message":' + b"[" * 64 + b"]" * 64 + b"}"


class Case(NamedTuple):
    method: str
    path: str
    status: int
    says: str
    """Part of the sentence."""
    body: bytes | None = None
    content_type: str | None = "application/json"
    code: str = "bad_request"
    headers: dict[str, str] = {}  # noqa: RUF012 (never changed)


def publish(body: bytes, says: str, **more: Any) -> Case:
    return Case("POST", PUBLISH, more.pop("status", 400), says, body, **more)


def get(path: str, says: str, **more: Any) -> Case:
    return Case(more.pop("method", "GET"), path, more.pop("status", 400), says, **more)


UNKNOWN: dict[str, Any] = {"code": "unknown_field"}
NOT_JSON: dict[str, Any] = {"status": 415, "code": "unsupported_media_type"}
CASES = [
    publish(b"", "the body is empty"),
    publish(b"{", "not valid JSON"),
    publish(b"hello", "not valid JSON"),
    publish(b'{"message":1}x', "trailing characters"),
    publish(b'{"message":1,}', "trailing comma"),
    publish(b"\xff\xfe{", "save it as UTF-8"),
    publish(b"[]", "expected object, got array"),
    publish(b'"x"', "expected object, got str"),
    publish(b"null", "expected object, got null"),
    publish(b"{}", "field 'message' is missing"),
    publish(b'{"priority":"low"}', "field 'message' is missing"),
    publish(b'{"message":NaN}', "not valid JSON"),
    publish(b'{"message":[-Infinity]}', "not valid JSON"),
    publish(b'{"message":"\xff"}', "not UTF-8"),
    publish(b'{"\xff":1}', "not UTF-8"),
    publish(b'{"message":"\xc3("}', "not UTF-8"),
    publish(rb'{"message":"\ud800"}', "not valid JSON"),
    publish(rb'{"message":"\udc00\ud800"}', "surrogate"),
    publish(b'{"message":"a\x00"}', "not valid JSON"),
    publish(DEEP, "nested deeper than 64"),
    publish(b'{"message":' + b"[" * 5000 + b"]" * 5000 + b"}", "nested deeper than 64"),
    publish(b'{"message":1,"message":2}', "'message' appears more than once"),
    publish(rb'{"message":1,"m\u0065ssage":2}', "'message' appears more than once"),
    publish(b'{"message":1,"priority":"low","priority":"high"}', "'priority' appears more than once"),
    publish(b'{"message":1,"colour":"red"}', "field 'colour' is not known", **UNKNOWN),
    publish(b'{"message":1,"delay":5}', "field 'delay' is not known", **UNKNOWN),
    publish(b'{"message":1,"ttl":5}', "field 'ttl' is not known", **UNKNOWN),
    publish(b'{"message":1,"priority":true}', "field 'priority'"),
    publish(b'{"message":1,"priority":1.5}', "field 'priority'"),
    publish(b'{"message":1,"priority":-1}', "field 'priority'"),
    publish(b'{"message":1,"priority":1e30}', "field 'priority'"),
    publish(b'{"message":1,"priority":99999999999999999999999}', "field 'priority'"),
    publish(b'{"message":1,"priority":["high"]}', "field 'priority'"),
    publish(b'{"message":1,"partitionID":-1}', "field 'partitionID'"),
    publish(b'{"message":1,"partitionID":"0"}', "field 'partitionID'"),
    publish(b'{"message":1,"partitionID":18446744073709551616}', "field 'partitionID'"),
    publish(b'{"message":1,"partitionKey":""}', "field 'partitionKey'"),
    publish(b'{"message":1,"partitionKey":5}', "field 'partitionKey'"),
    publish(b'{"message":1,"partitionKey":"' + b"k" * 257 + b'"}', "field 'partitionKey'"),
    publish(b'{"message":1,"headers":[]}', "field 'headers'"),
    publish(b'{"message":1,"headers":{"a":1}}', "field 'headers'"),
    publish(b'{"message":1,"headers":{"a":"1","a":"2"}}', "field 'headers' has a name more than once"),
    publish(b'{"message":1,"headers":{"":"1"}}', "is too long; a name has 1 to"),
    publish(b'{"message":1,"headers":{"a":"' + b"v" * 4097 + b'"}}', "is too long"),
    publish(b'{"message":1,"headers":{' + b",".join(b'"%d":""' % number for number in range(65)) + b"}}", "at most 64"),
    publish(b'{"message":"' + b"x" * (MIB + 1) + b'"}', "limit is 1048576", status=413, code="body_too_large"),
    publish(b'{"message":1}', "Content-Type is 'text/plain'", content_type="text/plain", **NOT_JSON),
    publish(
        b"message=1",
        "curl -d sends a form's type unless -H names another",
        content_type="application/x-www-form-urlencoded",
        **NOT_JSON,
    ),
    publish(b'{"message":1}', "UTF-8", content_type="application/json; charset=latin-1", **NOT_JSON),
    publish(b"\x1f\x8b", "without compression", headers={"Content-Encoding": "gzip"}, **NOT_JSON),
    publish(b'{"message":1}', "'Idempotency-Key' is ''", headers={"Idempotency-Key": ""}),
    publish(b'{"message":1}', "'Idempotency-Key' is 'a b'", headers={"Idempotency-Key": "a b"}),
    publish(b'{"message":1}', "1 to 256 visible ASCII", headers={"Idempotency-Key": "k" * 257}),
    publish(b'{"message":1,"producer":5}', "field 'producer' must be {"),
    publish(b'{"message":1,"producer":{"id":"p"}}', "missing required field 'sequence'"),
    publish(b'{"message":1,"producer":{"id":"p","sequence":0}}', ">= 1"),
    publish(b'{"message":1,"producer":{"id":"p","sequence":1.5}}', "field 'producer' must be {"),
    publish(b'{"message":1,"producer":{"id":"p","sequence":9007199254740992}}', "<= 9007199254740991"),
    publish(b'{"message":1,"producer":{"id":"p q","sequence":1}}', "producer.id is 'p q'"),
    publish(b'{"message":1,"producer":{"id":"p","sequence":1,"sequence":2}}', "'producer' has a name more than once"),
    publish(b'{"message":1,"producer":{"id":"p","sequence":1,"epoch":2}}', "unknown field 'epoch'", **UNKNOWN),
    publish(b'{"message":1,"producer":null,"producer":{"id":"p","sequence":1}}', "field 'producer' appears more"),
    publish(b'{"message":1,"producer":{"id":"p","sequence":1}}', "give one of them", headers={"Idempotency-Key": "k"}),
    publish(b'{"message":1}', "'FalconQ-Min-Index' is '-1'", headers={"FalconQ-Min-Index": "-1"}),
    publish(b'{"message":1}', "'FalconQ-Min-Index' is 'x'", headers={"FalconQ-Min-Index": "x"}),
    Case("POST", "/topic/-t/publish", 400, "topic is '-t'", b'{"message":1}'),
    Case("POST", "/topic/.t/publish", 400, "topic is '.t'", b'{"message":1}'),
    Case("POST", "/topic//publish", 400, "topic is ''", b'{"message":1}'),
    Case("POST", f"/topic/{'t' * 201}/publish", 400, "a name has 1 to 200", b'{"message":1}'),
    Case("POST", "/topic/a%20b/publish", 400, "topic is 'a b'", b'{"message":1}'),
    Case("POST", "/topic/a%2Fb/publish", 400, "topic is 'a/b'", b'{"message":1}'),
    Case("POST", "/topic/%C3%A4/publish", 400, "topic is 'ä'", b'{"message":1}'),
    Case("POST", "/topic/%ff/publish", 400, "not UTF-8", b'{"message":1}'),
    Case("POST", "/topic/a%0Ab/publish", 400, "topic is", b'{"message":1}'),
    Case("POST", f"{PUBLISH}?sync=no", 400, "parameter 'sync' is not known", b'{"message":1}', **UNKNOWN),
    get(CONSUME, "'consumerID' is missing"),
    get(f"{CONSUME}?consumerID=", "consumerID is ''"),
    get(f"{CONSUME}?consumerID=a%00b", "consumerID is"),
    get(f"{CONSUME}?consumerID={'c' * 201}", "consumerID is"),
    get(f"{CONSUME}?consumerID=c&consumerID=d", "'consumerID' appears more than once"),
    get(f"{CONSUME}?consumerID=c&batch=0", "'batch' is '0'; it must be a whole number from 1 to 1000"),
    get(f"{CONSUME}?consumerID=c&batch=1001", "'batch' is '1001'"),
    get(f"{CONSUME}?consumerID=c&batch=-1", "'batch' is '-1'"),
    get(f"{CONSUME}?consumerID=c&batch=", "'batch' is ''"),
    get(f"{CONSUME}?consumerID=c&batch=1.5", "'batch' is '1.5'"),
    get(f"{CONSUME}?consumerID=c&batch=%D9%A3", "'batch' is"),
    get(f"{CONSUME}?consumerID=c&batch={'9' * 400}", "'batch' is"),
    get(f"{CONSUME}?consumerID=c&partitionID=-1", "'partitionID' is '-1'"),
    get(f"{CONSUME}?consumerID=c&partitionID=99999999999", "'partitionID' is"),
    get(f"{CONSUME}?consumerID=c&waitMs=20001", "'waitMs' is '20001'"),
    get(f"{CONSUME}?consumerID=c&waitMs=-1", "'waitMs' is '-1'"),
    get(f"{CONSUME}?consumerID=c&attempt=", "attempt is ''"),
    get(f"{CONSUME}?consumerID=c&attempt=a%20b", "attempt is 'a b'"),
    get(f"{CONSUME}?consumerID=c&worker=w", "there is a 'worker' and no 'attempt'"),
    get(f"{CONSUME}?consumerID=c&worker=&attempt=1", "worker is ''"),
    get(f"{CONSUME}?consumerID=c&worker=w&attempt=a", "'attempt' is 'a'; with a 'worker', it is a whole number"),
    get(f"{CONSUME}?consumerID=c&worker=w&attempt={'1' * 19}", "of up to 18 digits"),
    get(f"{CONSUME}?consumerID=c&leaseMs=5", "parameter 'leaseMs' is not known", **UNKNOWN),
    get(f"{CONSUME}?consumerID=c&consistency=linearizable", "'consistency' is not known", **UNKNOWN),
    get(f"{CONSUME}?consumerID=%FF", "query string has more than"),
    get(f"{CONSUME}?{'&'.join(f'p{number}=1' for number in range(21))}", "more than 20 parameters"),
    get("/topic/-t/consume?consumerID=c", "topic is '-t'"),
    Case("POST", f"{CONSUME}?consumerID=c", 400, "takes no body", b'{"max": 5}'),
    get(f"{CONSUME}?consumerID=c", "not HEAD", method="HEAD", status=405, code="method_not_allowed"),
    get(f"{CONSUME}?consumerID=c", "not DELETE", method="DELETE", status=405, code="method_not_allowed"),
    get(PUBLISH, "answers POST, not GET", status=405, code="method_not_allowed"),
    get(f"{PEEK}?offset=-1", "'offset' is '-1'"),
    get(f"{PEEK}?offset=x", "'offset' is 'x'"),
    get(f"{PEEK}?offset={2**63}", "'offset' is"),
    get(f"{PEEK}?batch=0", "'batch' is '0'"),
    get(f"{PEEK}?batch=1001", "'batch' is '1001'"),
    get(f"{PEEK}?partitionID=x", "'partitionID' is 'x'"),
    get(f"{PEEK}?at=yesterday", "'at' is 'yesterday'; write an RFC 3339 time"),
    get(f"{PEEK}?at=2026-02-30T00:00:00Z", "'at' is"),
    get(f"{PEEK}?at=2026-01-01T00:00:00", "'at' is"),
    get(f"{PEEK}?order=random", "'order' is 'random'; it must be one of offset, delivery"),
    get(f"{PEEK}?consumerID=c", "parameter 'consumerID' is not known", **UNKNOWN),
    get("/topic/-t/peek", "topic is '-t'"),
    get("/topics?limit=5", "the parameters are consistency", **UNKNOWN),
    get("/topics/-t/partitions", "topic is '-t'"),
    get("/topics/orders/partitions?x=1", "the parameters are consistency", **UNKNOWN),
    get("/topics/missing/partitions", "no topic 'missing'", status=404, code="topic_not_found"),
    get("/x", "there is no route /x", status=404, code="route_not_found"),
    get(f"{CONSUME}?consumerID=c&max=5&batch=5", "'batch' and 'max' are the same"),
    get(f"{CONSUME}?consumerID=c", "'FalconQ-Prioritty' is not known", headers={"FalconQ-Prioritty": "1"}, **UNKNOWN),
    publish(b'{"message":1}', "'falconq-delay' is not known", headers={"falconq-delay": "5"}, **UNKNOWN),
    get("/v1/cluster", "takes no FalconQ- headers", headers={"FalconQ-Min-Index": "5"}, **UNKNOWN),
    *(
        get(f"{probe}?verbose=1", "parameter 'verbose' is not known", **UNKNOWN)
        for probe in ("/livez", "/readyz", "/v1/health/quorum-critical", "/metrics", "/")
    ),
    get("/topic/t", "there is no route", status=404, code="route_not_found"),
    get("/topic/t/publish/", "there is no route", status=404, code="route_not_found"),
    get("/v2/topics", "nearest are /v1/topics", status=404, code="route_not_found"),
]
