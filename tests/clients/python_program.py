"""With a client by openapi-python-client: publish, receive, acknowledge, and meet two errors by their codes."""

import os
import signal
import sys
from functools import partial

from falconq_client import Client
from falconq_client.api.messages import create_message
from falconq_client.api.queues import ack, pull
from falconq_client.api.topics import get_topic, put_topic
from falconq_client.models import (
    AckBody,
    CreateMessageResponse429,
    DeliveriesAnswer,
    GetTopicResponse404,
    PublishAnswer,
    PublishBody,
    PullBody,
    PutTopicTopicSettings,
    SettledAnswer,
    TopicAnswer,
)


def main() -> None:
    """Against the node at the address in the first argument; the second is the pid of the leader."""
    client = Client(base_url=sys.argv[1])
    body = PublishBody(message={"order": 17})
    publish = partial(create_message.sync_detailed, "orders", client=client, body=body, idempotency_key="order-17")
    published = publish().parsed
    assert isinstance(published, PublishAnswer), published
    os.kill(int(sys.argv[2]), signal.SIGKILL)
    while (repeated := publish()).status_code in (503, 504):
        pass
    assert (repeated.status_code, repeated.parsed.id) == (200, published.id), repeated
    pulled = pull.sync("orders", "billing", client=client, body=PullBody(max_=10, wait_ms=5000))
    assert isinstance(pulled, DeliveriesAnswer), pulled
    [delivery] = pulled.deliveries
    assert (delivery.id, delivery.message) == (published.id, {"order": 17})
    assert delivery.lease is not None
    settled = ack.sync("orders", "billing", client=client, body=AckBody(ack=[delivery.lease.id]))
    assert isinstance(settled, SettledAnswer), settled

    missing = get_topic.sync("nowhere", client=client)
    assert isinstance(missing, GetTopicResponse404), missing
    assert missing.code == "topic_not_found"

    settings = PutTopicTopicSettings.from_dict({"retention": {"messages": 1}, "overflow": "reject"})
    assert isinstance(put_topic.sync("small", client=client, body=settings), TopicAnswer)
    assert isinstance(create_message.sync("small", client=client, body=PublishBody(message=1)), PublishAnswer)
    full = create_message.sync("small", client=client, body=PublishBody(message=2))
    assert isinstance(full, CreateMessageResponse429), full
    assert full.code == "topic_full"
    print("done")


if __name__ == "__main__":
    main()
