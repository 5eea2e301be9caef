"""Checks a topic's messages on every pod after a rolling update."""

from typing import Any

from tests.cluster.support.clients import Http
from tests.cluster.support.ledger import Ledger
from tests.deploy.pods import Pods

TOPIC = "t"
PAGE = 1000


async def check_everywhere(http: Http, pods: Pods, ledger: Ledger) -> None:
    """Every pod has what was acknowledged, once."""
    nodes = list(pods.pods.values())
    views = [(await http.call("GET", f"{pod.url}/v1/cluster")).body for pod in nodes]
    last = str(max(view["commitIndex"] for view in views))
    for pod in nodes:
        messages: list[dict[str, Any]] = []
        while True:
            url = f"{pod.url}/topic/{TOPIC}/peek?offset={len(messages)}&batch={PAGE}"
            page = await http.call("GET", url, headers={"FalconQ-Min-Index": last})
            assert page.status == 200, page
            if not page.body["messages"]:
                break
            messages += page.body["messages"]
        ledger.check(TOPIC, messages, reader=pod.spec.name)
