"""A Knative ContainerSource: it acknowledges each event once the sink has accepted it."""

import json
import os
from urllib.request import Request, urlopen

CONSUMER = "http://localhost:8082/v1/topics/parcels/consumers/knative"


def post(url, body, kind="application/json", accept="*/*"):
    with urlopen(
        Request(url, json.dumps(body).encode(), {"Content-Type": kind, "Accept": accept}), timeout=25
    ) as response:
        return response.read()


while True:
    pulled = post(f"{CONSUMER}/pull", {"waitMs": 20_000}, accept="application/cloudevents-batch+json")
    for event in json.loads(pulled or "[]"):
        lease = event["falconqlease"]
        original = {name: value for name, value in event.items() if not name.startswith("falconq")}
        post(os.environ["K_SINK"], original, "application/cloudevents+json")
        post(f"{CONSUMER}/ack", {"ack": [lease]})
