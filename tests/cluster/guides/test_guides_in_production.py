"""The guides about jobs also work where every new topic has the `topic_defaults` of the production files."""

import json

import pytest

from tests.cluster.guides.reader import PAGES, Reader
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import production_topic_defaults

ABOUT_JOBS = (
    "publishing workers results flows approvals retries topics tenants schedules unique-jobs exactly-once event-log"
)

pytestmark = pytest.mark.needs("curl", "jq")


async def test_the_guides_about_jobs_do_what_they_say_with_the_topic_defaults_of_production(tmp_path, http):
    pages = [page for page in PAGES if page.removeprefix("guides/").removesuffix(".md") in ABOUT_JOBS.split()]
    assert len(pages) == len(ABOUT_JOBS.split())
    cluster = Cluster(tmp_path / "nodes", http, topic_defaults=json.dumps(production_topic_defaults()))
    try:
        for node in cluster.nodes.values():
            node.start()
        await cluster.wait_ready()
        reader = Reader(cluster, tmp_path)
        for page in pages:
            await reader.follow(page)
    finally:
        cluster.close(is_kept=False)
