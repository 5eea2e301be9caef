"""Marks with `falconq.io/role` which pod leads.

What lives here: a loop that asks the nodes who leads and patches one label of three pods.
Rules: only the standard library, since nothing can be installed where it runs. A SIGTERM ends it at once. Every pod is
labelled in every turn, because one that was made anew has no label; a patch that changes nothing costs the API server
little. A pod that is missing, or a node that does not answer, holds up nobody else. While nothing is known, labels stay
as they are; the experiments' faults may cut the labeller off, too.
"""

from __future__ import annotations

import json
import os
import signal
import ssl
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

PODS = ("falconq-0", "falconq-1", "falconq-2")
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
PERIOD_SECONDS = 0.25
ASK_SECONDS = 0.5
"""With the period well within a second: so soon a change of the leader is in the labels."""
API_SECONDS = 2.0
MISSING = 404


class Api:
    """Patches labels of pods."""

    def __init__(self, base: str, token: Callable[[], str], context: ssl.SSLContext | None = None) -> None:
        """`base` is the URL of the namespace; the token is read at each call, since it is changed now and then."""
        self._base = base
        self._token = token
        self._context = context

    def label(self, pod: str, role: str) -> bool:
        """Whether the pod is there to be labelled. Raises: OSError."""
        request = urllib.request.Request(  # noqa: S310
            f"{self._base}/pods/{pod}",
            method="PATCH",
            data=json.dumps({"metadata": {"labels": {"falconq.io/role": role}}}).encode(),
            headers={"Authorization": f"Bearer {self._token()}", "Content-Type": "application/merge-patch+json"},
        )
        try:
            with urllib.request.urlopen(request, timeout=API_SECONDS, context=self._context):  # noqa: S310
                return True
        except urllib.error.HTTPError as error:
            error.close()
            if error.code == MISSING:
                return False
            raise


class Labeller:
    """Asks all nodes at once, and labels all pods."""

    def __init__(self, nodes: Mapping[str, str], api: Api, say: Callable[[str], None]) -> None:
        """`nodes` has the URL of each pod's node."""
        self._nodes = nodes
        self._api = api
        self._say = say
        self._trouble = ""
        # A node that is cut off keeps one of two threads busy; it is not asked again before that is over.
        self._pool = ThreadPoolExecutor(max_workers=2 * len(nodes), thread_name_prefix="ask")
        self._asked: dict[str, Future[Any]] = {}

    def turn(self) -> None:
        """Who leads now is labelled so, and the others as followers."""
        leader = self.leader()
        if leader is None:
            return
        trouble = ""
        for pod in self._nodes:
            try:
                self._api.label(pod, "leader" if pod == leader else "follower")
            except OSError as error:
                trouble = f"{pod} was not labelled: {error}"
        if trouble and trouble != self._trouble:
            self._say(trouble)
        self._trouble = trouble

    def leader(self) -> str | None:
        """The node that leads in the highest term that any node knows."""
        for pod, url in self._nodes.items():
            if pod not in self._asked or self._asked[pod].done():
                self._asked[pod] = self._pool.submit(_view, url)
        answered, _ = wait(self._asked.values(), timeout=ASK_SECONDS)
        views = [future.result() for future in answered]
        known = [(view["term"], str(view["leader"])) for view in views if view is not None and view["leader"]]
        return max(known)[1] if known else None


def _view(url: str) -> Any:
    """What a node says of the cluster, None when it says nothing."""
    try:
        with urllib.request.urlopen(f"{url}/v1/cluster", timeout=ASK_SECONDS) as answer:  # noqa: S310
            return json.load(answer)
    except (OSError, ValueError):
        return None


def main() -> None:
    """Label again and again."""
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    namespace = (ACCOUNT / "namespace").read_text()
    api = Api(
        f"https://{host}:{port}/api/v1/namespaces/{namespace}",
        (ACCOUNT / "token").read_text,
        ssl.create_default_context(cafile=str(ACCOUNT / "ca.crt")),
    )
    nodes = {pod: f"http://{pod}.falconq-peers:8080" for pod in PODS}
    labeller = Labeller(nodes, api, lambda text: print(text, file=sys.stderr, flush=True))  # noqa: T201
    while True:
        labeller.turn()
        time.sleep(PERIOD_SECONDS)


if __name__ == "__main__":
    main()
