"""The guides about jobs also work without `auto_create`, on topics that are declared as the checklist says."""

from __future__ import annotations

import re

import pytest

from falconq_cluster.client import AsyncClient
from falconq_cluster.declarations.values import settings_of_arguments
from tests.cluster.guides.reader import PAGES, Reader
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import DOCS, fenced

ABOUT_JOBS = "publishing workers results flows retries cancel topics tenants schedules unique-jobs exactly-once"
TOPIC = re.compile(
    r"(?:publish|publish_batch|worker|forward|set_final_job|setFinalJob|put_?[Cc]onsumer|put_?[Ss]chedule)(?:<.*?>)?\(\"([a-z.-]+)\""
    r"|/v1/topics/([a-z.-]+)"
)

pytestmark = pytest.mark.needs("curl", "jq")


async def test_the_guides_about_jobs_do_what_they_say_with_the_settings_of_the_checklist(tmp_path, http):
    [command] = re.findall(r"falconq topic set \w+ (.*)", (DOCS / "operate/production.md").read_text())
    pages = [page for page in PAGES if page.removeprefix("guides/").removesuffix(".md") in ABOUT_JOBS.split()]
    assert len(pages) == len(ABOUT_JOBS.split())
    cluster = Cluster(tmp_path / "nodes", http, auto_create=False)
    try:
        for node in cluster.nodes.values():
            node.start()
        await cluster.wait_ready()
        examples = "".join(text for page in pages for _, text in fenced(page, cluster))
        async with AsyncClient(cluster["n1"].url) as client:
            for topic in {"".join(names) for names in TOPIC.findall(examples)}:
                await client.put_topic(topic, settings_of_arguments(command.split()))
        await cluster.converge()
        reader = Reader(cluster, tmp_path)
        for page in pages:
            await reader.follow(page)
    finally:
        cluster.close(is_kept=False)
