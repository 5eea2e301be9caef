"""Labels each pod with `falconq.io/role`, so that an experiment can select a shard's leader or its followers.

A pod has the name of its node. A missing pod or a silent node delays no other. While a shard has no known leader, its
labels stay as they are, because the faults may cut the labeller off too.
"""

import asyncio
import os
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, NoReturn

import aiohttp

from chaos import ROLE
from chaos.discovery import AccessError, Credentials, UnavailableError, call, discover
from falconq_cluster.common.trust import client_context

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
PERIOD_SECONDS = 0.25
STATUS_SECONDS = 0.5
"""Together with the period, this brings a new leader into the labels within a second."""
DISCOVERY_SECONDS = 2.0
API_SECONDS = 2.0


class Pods:
    """Patches the pods of one namespace through the Kubernetes API."""

    def __init__(self, session: aiohttp.ClientSession, namespace_url: str, read_token: Callable[[], str]) -> None:
        """The token is read for each request, because Kubernetes rotates it."""
        self._session = session
        self._namespace_url = namespace_url
        self._read_token = read_token

    async def label(self, pod: str, role: str) -> bool:
        """Returns whether the pod exists. Raises: aiohttp.ClientError, TimeoutError."""
        async with self._session.patch(
            f"{self._namespace_url}/pods/{pod}",
            json={"metadata": {"labels": {ROLE: role}}},
            headers={"Authorization": f"Bearer {self._read_token()}", "Content-Type": "application/merge-patch+json"},
            timeout=aiohttp.ClientTimeout(API_SECONDS),
        ) as response:
            if response.status == HTTPStatus.NOT_FOUND:
                return False
            response.raise_for_status()
            return True


class Labeller:
    """Keeps the labels of all shards up to date."""

    def __init__(self, session: aiohttp.ClientSession, pods: Pods, log: Callable[[str], None]) -> None:
        self.shards: dict[str, dict[str, str]] = {}
        self._session = session
        self._pods = pods
        self._log = log
        self._labelled: dict[str, tuple[str, str | None]] = {}
        """Each pod's role, and the start time of its node. A restart may mean a new pod, which has no label."""
        self._problems: dict[str, str] = {}

    async def discover(self, service: str) -> None:
        """Updates the members. The known ones stay while the cluster can't answer."""
        try:
            self.shards = (await discover(self._session, service)).shards
        except (AccessError, UnavailableError) as error:
            self._report(service, f"The members were not found: {error}")
        else:
            self._problems.pop(service, None)

    @property
    def has_labelled_leaders(self) -> bool:
        """Whether each shard has a pod that is labelled as its leader."""
        leaders = {pod for pod, (role, _) in self._labelled.items() if role == "leader"}
        return bool(self.shards) and all(leaders & members.keys() for members in self.shards.values())

    async def update(self) -> None:
        """Labels the leader of each shard, and its followers."""
        await asyncio.gather(*map(self._update_shard, self.shards.values()))

    async def _update_shard(self, members: dict[str, str]) -> None:
        statuses = await asyncio.gather(*map(self._status, members.values()))
        # A deposed leader may not know yet, so the highest term decides.
        claims = [(status["term"], status["leader"]) for status in statuses if status.get("leader")]
        if not claims:
            return
        for pod, status in zip(members, statuses, strict=True):
            role = "leader" if pod == max(claims)[1] else "follower"
            wanted = (role, status.get("startedAt"))
            try:
                if self._labelled.get(pod) != wanted and await self._pods.label(pod, role):
                    self._labelled[pod] = wanted
                    self._problems.pop(pod, None)
            except (aiohttp.ClientError, TimeoutError) as error:
                self._report(pod, f"{pod} was not labelled: {error or 'the request timed out'}")

    async def _status(self, url: str) -> Any:
        try:
            return await call(self._session, "GET", f"{url}/v1/cluster", timeout=aiohttp.ClientTimeout(STATUS_SECONDS))
        except AccessError, UnavailableError:
            return {}

    def _report(self, subject: str, problem: str) -> None:
        """Logs a lasting problem only once."""
        if self._problems.get(subject) != problem:
            self._problems[subject] = problem
            self._log(problem)


async def label_forever(
    service: str, credentials: Credentials, log: Callable[[str], None], ready_file: Path | None
) -> NoReturn:
    """Runs in a pod, with that pod's service account. It creates `ready_file` once the leaders are labelled."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    host = f"[{host}]" if ":" in host else host
    namespace_url = f"https://{host}:{port}/api/v1/namespaces/{(SERVICE_ACCOUNT / 'namespace').read_text()}"
    connector = aiohttp.TCPConnector(ssl=client_context(SERVICE_ACCOUNT / "ca.crt"))
    async with credentials.session() as nodes, aiohttp.ClientSession(connector=connector) as api:
        labeller = Labeller(nodes, Pods(api, namespace_url, (SERVICE_ACCOUNT / "token").read_text), log)

        async def keep_discovering() -> NoReturn:
            while True:
                await labeller.discover(service)
                await asyncio.sleep(DISCOVERY_SECONDS)

        async with asyncio.TaskGroup() as group:
            group.create_task(keep_discovering())
            while True:
                await labeller.update()
                if ready_file is not None and labeller.has_labelled_leaders:
                    await asyncio.to_thread(ready_file.touch)
                    ready_file = None
                await asyncio.sleep(PERIOD_SECONDS)
