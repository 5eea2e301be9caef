"""A Knative ContainerSource: it acknowledges each event once the sink has accepted it."""

import http.client
import json
import os
import sys

from nodes import request, send, settle

CONSUMER = "/v1/topics/parcels/consumers/knative"


def is_accepted(event):
    data, headers = json.dumps(event).encode(), {"Content-Type": "application/cloudevents+json"}
    try:
        response, _ = request("POST", os.environ["K_SINK"], data, headers)
    except (OSError, http.client.HTTPException) as error:
        print("the sink did not respond:", error, file=sys.stderr)
        return False
    if response.status >= 300:
        print("the sink responded with status", response.status, file=sys.stderr)
    return response.status < 300


while True:
    # The lease outlasts the 30 seconds that the sink may take.
    pull = {"waitMs": 20_000, "leaseMs": 60_000}
    for event in send("POST", f"{CONSUMER}/pull", pull, accept="application/cloudevents-batch+json") or []:
        lease = event["falconqlease"]
        original = {name: value for name, value in event.items() if not name.startswith("falconq")}
        settle(CONSUMER, {"ack": [lease]} if is_accepted(original) else {"nack": [{"id": lease}]})
