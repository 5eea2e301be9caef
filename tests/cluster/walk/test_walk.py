"""One queue goes the common path: the README, then the guides' examples on that same queue, and then production.

The programs and commands are those of the pages. Only addresses, directories and the guides' topics are replaced.
"""

import asyncio
import os
import re
import sys
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest

from falconq_cluster.client import Client
from tests.cluster.support.nginx import nginx
from tests.cluster.support.pages import DOCS, FENCED, fenced, run
from tests.cluster.support.processes import node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.cluster.walk.installation import block
from tests.cluster.walk.monitoring import QUEUE, RULES, Monitoring

ROOT = DOCS.parent
README = (ROOT / "README.md").read_text()
GUIDES = "publishing", "results", "unique-jobs", "tenants"
"""Each opens with a whole example about one queue, up to its first output. The last one leaves a rate behind."""
TOPIC = re.compile(r'Queue\("([\w.-]+)"')
TLS_TO_NODES = "proxy_pass https://falconq; proxy_ssl_verify on; proxy_ssl_name queue.example;"

pytestmark = pytest.mark.needs("promtool")


@contextmanager
def program():
    """Yields the module in which a page's Python blocks run, and closes its client at the end."""
    sys.modules["example"] = module = ModuleType("example")  # Annotations are resolved through this entry.
    try:
        yield module
    finally:
        module.client.close()


def execute(text, module, variables):
    with mock.patch.dict(os.environ, variables):
        exec(compile(text, "<example>", "exec", dont_inherit=True), vars(module))


@dataclass
class Walk:
    """A reader, whose folder has `builder.py`."""

    folder: Path
    cluster: object
    monitoring: Monitoring
    has_tokens: bool = False

    def variables(self, token):
        secrets = {"FALCONQ_TOKEN_FILE": str(self.folder / f"{token}.token")} if self.has_tokens else {}
        return {"FALCONQ_URL": self.monitoring.url, **secrets}

    def client(self, token):
        file = self.folder / f"{token}.token" if self.has_tokens else None
        return Client(self.monitoring.url, token=file, timeout_s=DEADLINE_SECONDS)

    @asynccontextmanager
    async def readme_worker(self):
        _url, _, *arguments = block(README, "falconq worker").splitlines()[0].split()
        environment = node_environment({}) | self.variables("builder")
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "falconq_cluster", *arguments, cwd=self.folder, env=environment
        )
        try:
            yield
            process.terminate()
            assert await asyncio.wait_for(process.wait(), DEADLINE_SECONDS) == 0
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()

    async def readme(self):
        publish = block(README, "falconq publish").splitlines()[1]
        async with self.readme_worker():
            with self.client("web") as client:

                async def has_queue():
                    return QUEUE in [each.name for each in client.topics()]

                await until("the queue is declared", has_queue)
            result = await self.shell(publish, "web")
        assert f"`{result.strip()}`" in README

    async def shell(self, script, token):
        variables = [f"{name}={value}" for name, value in self.variables(token).items()]
        return await run("env", *variables, "bash", "-ec", script, folder=self.folder, cluster=self.cluster)

    async def first_example(self, guide):
        example = list(takewhile(lambda each: each[0] != "text", fenced(f"guides/{guide}.md", self.cluster)))
        (topic,) = TOPIC.findall(example[0][1])
        with program() as module:
            for language, text in example:
                if language == "sh":
                    await self.shell(text.replace(f" {topic} ", f" {QUEUE} "), "guides")
                else:
                    renamed = text.replace(f'"{topic}"', f'"{QUEUE}"')
                    await asyncio.to_thread(execute, renamed, module, self.variables("guides"))

    async def guides(self):
        """Runs each guide's first example. The README's way to make a worker then gets only what that has left."""
        for guide in GUIDES:
            await self.first_example(guide)
            with self.client("builder") as client:
                worker = client.worker(QUEUE)
                worker.handler(lambda _: None)

                async def is_drained(worker=worker):
                    await asyncio.to_thread(worker.drain)
                    return not any(client.consumer(QUEUE).lag.values())

                await until("no job waits", is_drained)
                assert len(list(client.consumers(QUEUE))) == 1, f"{guide}.md has added a consumer"
            await self.check_each_job_ran_once()

    async def dead_workers(self):
        """Publishes jobs of each priority while no worker runs, and then starts the README's."""
        with self.client("web") as client:
            levels = client.topic(QUEUE).settings["levels"]
            for level in levels:
                client.publish(QUEUE, {"build": 19}, priority=level, partition_key=level)

        async def is_noticed():
            await asyncio.sleep(2)  # It takes a minute, and a scrape of all nodes is not cheap.
            return self.monitoring.total("falconq_consumer_unattended_messages") == len(levels)

        await until("the leader reports the jobs that no worker takes", is_noticed)
        self.monitoring.check(waiting=len(levels), alerts=["FalconQNoWorkers"])
        async with self.readme_worker():
            await self.check_each_job_ran_once()

            async def is_resolved():
                return not self.monitoring.total("falconq_consumer_unattended_messages")

            await until("the leader has sampled the empty queue", is_resolved)
            self.monitoring.check(waiting=0, alerts=[])

    async def check_each_job_ran_once(self):
        with self.client("web") as client:

            async def is_empty():
                return client.topic(QUEUE).stored_count == 0

            await until("the queue is empty", is_empty)
            assert client.topic(QUEUE).dead_letter_count == 0
        published, delivered, acked = (
            self.monitoring.total(f"falconq_topic_{word}_messages_total")
            for word in ("published", "delivered", "acked")
        )
        assert published == delivered == acked > 0


async def test_the_readme_s_queue_stays_one_queue_through_the_guides(cluster, tmp_path):
    (tmp_path / "builder.py").write_text(dict(FENCED.findall(README))["python"])
    nodes = [node.url for node in cluster.nodes.values()]
    walk = Walk(tmp_path, cluster, Monitoring(nodes[0], nodes))
    await walk.readme()
    await walk.guides()
    await walk.dead_workers()


async def test_the_same_queue_works_with_the_production_files_tokens_and_a_proxy(installation):
    page, folder = (DOCS / "operate/production.md").read_text(), installation.files
    await asyncio.to_thread(installation.install, 3)
    # The guides' examples publish, consume and change settings in one program.
    roles = " ".join(f"--role {role}:{QUEUE}" for role in ("publish", "consume", "manage"))
    installation.run(f"""falconq token create guides {roles} > guides.token
        cp {" ".join(RULES)} certs/ca.crt .
        promtool check config prometheus.yml""")
    urls = [machine.url for machine in installation.machines]
    cluster = SimpleNamespace(nodes={url: SimpleNamespace(url=url.replace("https:", "http:")) for url in urls})

    proxy = next(text for kind, text in fenced("operate/proxies.md", cluster) if kind == "nginx")
    upstream, locations = re.fullmatch(r"(.*)server \{\s*listen 8080;(.*)\}\s*", proxy, re.DOTALL).groups()
    trusted = f"proxy_ssl_trusted_certificate {folder}/certs/ca.crt;"
    locations = locations.replace("proxy_pass http://falconq;", TLS_TO_NODES + trusted)
    with nginx(folder, [], locations, http=upstream) as url:
        (folder / "builder.py").write_text(dict(FENCED.findall(README))["python"])
        walk = Walk(folder, cluster, Monitoring(url, urls, folder), has_tokens=True)
        await walk.readme()
        async with walk.readme_worker():
            text = (folder / "builder.py").read_text() + block(page, "BUILDS.publish_and_wait")
            with program() as module:
                await asyncio.to_thread(execute, text, module, walk.variables("web"))
        with walk.client("deploy") as client:
            assert client.consumer(QUEUE).rate["messages"] == 20
            settings = client.topic(QUEUE).settings
            assert (settings["workQueue"], settings["defaultPriority"]) == (True, "normal")
        await walk.guides()
        await walk.dead_workers()
