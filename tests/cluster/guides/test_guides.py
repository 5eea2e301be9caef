"""The README and the guides run in the order of the index on one cluster, and each step prints what its page says.

A reader keeps one `make run`, so a page must not depend on a topic being new if an earlier page has used its name.
"""

import re

import pytest
import pytest_asyncio

from tests.cluster.guides.client_and_cli import follow_cli, follow_client
from tests.cluster.guides.reader import PAGES, Reader
from tests.cluster.guides.recipes import follow_recipes
from tests.cluster.guides.tasks import follow_tasks
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import DOCS
from tests.cluster.support.sqs import open_endpoints
from tools.site.generate import site_text

OWN_TESTS = {
    "guides/recipes.md": follow_recipes,
    "clients/python.md": follow_client,
    "clients/cli.md": follow_cli,
    "clients/tasks.md": follow_tasks,
}
"""These pages have examples that need more than a reader, such as a second worker or a node that dies."""
TESTED_ELSEWHERE = (
    "start/tutorial.md",
    "guides/testing.md",
    "clients/middleware.md",
    "clients/django.md",
    "clients/applications.md",
    "clients/celery.md",
    "guides/outbox.md",
)
"""`.ci/run tutorial` runs the first two with pytest, and tests/clients/workers the third. `.ci/run django` and
`make applications` run the next two, and tests/cluster/tasks has Celery's workers. `.ci/run outbox` runs the last."""
EXAMPLE = re.compile(r"^```(python|ts|sh)$", re.MULTILINE)
GUIDES = [
    page
    for page in PAGES
    if page in OWN_TESTS or (page not in TESTED_ELSEWHERE and EXAMPLE.search(site_text(DOCS / page)))
]

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.needs("curl", "jq")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with Http() as http:
        shared = Cluster(tmp_path_factory.mktemp("guides"), http)
        open_endpoints(shared)
        try:
            yield shared
        finally:
            shared.close(is_kept=False)


@pytest.fixture(scope="module")
def reader(cluster, tmp_path_factory):
    return Reader(cluster, tmp_path_factory.mktemp("reader"))


@pytest.mark.parametrize("page", GUIDES)
async def test_a_page_does_what_it_says_after_all_pages_before_it(page, cluster, reader, tmp_path):
    for node in cluster.nodes.values():
        if not node.is_running:  # The first page starts all nodes, and some pages kill one.
            node.start()
    await cluster.wait_ready()
    if page in OWN_TESTS:
        await OWN_TESTS[page](cluster, tmp_path)
    elif page == "start/getting-started.md":
        leader = (await cluster.leader()).process
        await reader.follow(page, f"LEADER_PID={leader.pid}\n")
        assert leader.wait() != 0
    else:
        await reader.follow(page)
