"""Prometheus, set up as for compose, scrapes a loaded cluster, and every expression of Grafana's boards has data."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from deploy.grafana import __main__ as boards
from tests.cluster.support.clients import Http
from tests.cluster.support.full_pipeline import dead_letters, full_pipeline
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import until
from tests.deploy.tools import ROOT, running, tool

CONFIGURATION = ROOT / "deploy/prometheus/prometheus.yml"
ANSWER_SECONDS = 60.0
PAUSE_SECONDS = 0.02
"""Between two publishes of a client: Prometheus needs some of the processor, too."""
REPAIR = "node, Time since the last check and repair: {{instance}} repair"
"""This curve begins with a repair, which also fires an alert."""
LOSS = "topics, Lost in the last 15 minutes: {{topic}}"
"""So does this one with a loss."""
CERTIFICATES = "node, Certificates expire in: {{instance}} {{port}}"
"""These nodes have no TLS. tests/cluster/walk reads this metric from nodes that do."""
OF_OTHER_PROGRAMS = {"FalconQBackupFailed", "FalconQOutboxRowsRefused", "FalconQOutboxStalled"}
"""The boards show only the nodes' metrics, and these alerts are about the backup's job and the outbox's relay."""


def panels() -> Iterator[tuple[str, dict[str, Any]]]:
    """(board, panel) of all curves and numbers."""
    for name, text in boards.files().items():
        for panel in json.loads(text)["panels"]:
            if panel["type"] not in ("row", "text"):
                yield name.removesuffix(".json"), panel


def filled(expression: str) -> str:
    """The expression with the variables of a viewer who has chosen everything."""
    values = {"__rate_interval": "10s", "job": "falconq"} | dict.fromkeys(
        ("namespace", "shard", "topic", "instance"), ".*"
    )
    return re.sub(r"\$(\w+)", lambda found: values[found[1]], expression)


def expressions() -> dict[str, str]:
    """Board, panel and legend -> expression."""
    return {
        f"{board}, {panel['title']}: {target['legendFormat']}": filled(target["expr"])
        for board, panel in panels()
        for target in panel["targets"]
    }


def test_the_boards_are_as_their_sources_build_them() -> None:
    written = {path.name: path.read_text() for path in boards.TARGET.iterdir()}
    assert written == boards.files(), "run: python -m deploy.grafana"


def test_every_panel_asks_something_of_the_chosen_data_source_and_says_what_is_normal_and_what_to_do() -> None:
    for board, panel in panels():
        assert panel["targets"], panel["title"]
        assert panel["description"], panel["title"]
        assert panel["links"], panel["title"]
        assert panel["datasource"]["uid"] == "${datasource}"
        for target in panel["targets"]:
            metrics = re.findall(r"falconq_\w+|process_\w+", target["expr"])
            assert target["expr"].count('{job="$job",namespace=~"$namespace"') == len(metrics), (board, panel["title"])


def test_each_alert_has_a_place_in_the_runbook_to_which_its_panels_lead() -> None:
    entries = json.loads(boards.files()["runbook.json"])["panels"]
    found = {f"/d/falconq-runbook?viewPanel={panel['id']}": panel["title"] for panel in entries}
    assert len(found) == len(entries), "two alerts have the same panel id"
    links = [link for _, panel in panels() for link in panel["links"]]
    assert all(link["title"] == f"What to do: {found[link['url']]}" for link in links)
    # When nothing is scraped, no panel has anything to show.
    assert {found[link["url"]] for link in links} == set(found.values()) - {"FalconQNoMetrics"} - OF_OTHER_PROGRAMS
    for panel in entries:
        assert "**Do:** " in panel["options"]["content"]
        assert "$" not in panel["options"]["content"], "Grafana would look for a variable"


def colour(panel: dict[str, Any], value: float) -> str:
    steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
    return str([step["color"] for step in steps if step["value"] is None or step["value"] <= value][-1])


def test_what_is_not_as_it_should_be_has_another_colour() -> None:
    found = {panel["title"]: panel for board, panel in panels() if board == "overview"}
    assert [colour(found["Leaders"], count) for count in range(3)] == ["red", "green", "orange"]
    assert [colour(found["Members that are not ready"], count) for count in range(3)] == ["green", "orange", "red"]


def test_grafana_finds_the_boards_and_their_data_source_where_they_are_provisioned() -> None:
    provisioning = ROOT / "deploy/grafana/provisioning"
    (provider,) = yaml.safe_load((provisioning / "dashboards/falconq.yaml").read_text())["providers"]
    (source,) = yaml.safe_load((provisioning / "datasources/prometheus.yaml").read_text())["datasources"]
    compose = yaml.safe_load((ROOT / "deploy/compose/compose.yaml").read_text())["services"]
    mounts = dict(mount.split(":")[:2] for mount in compose["grafana"]["volumes"])
    assert mounts["../../k8s/chart/files/dashboards"] == provider["options"]["path"]
    assert mounts["../grafana/provisioning"] == "/etc/grafana/provisioning"
    assert compose["grafana"]["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"] == (
        f"{provider['options']['path']}/overview.json"
    )
    assert source["url"] == "http://prometheus:9090"


def configuration(nodes: list[Node]) -> dict[str, Any]:
    """The one of compose, with these nodes, and looking more often."""
    made = yaml.safe_load(CONFIGURATION.read_text())
    made["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    made["rule_files"] = [str(CONFIGURATION.parent / name) for name in made["rule_files"]]
    (job,) = made["scrape_configs"]
    (static,) = job["static_configs"]
    assert len(static["targets"]) == len(nodes)
    static["targets"] = [node.url.removeprefix("http://") for node in nodes]
    return dict(made)


@pytest.fixture
async def watched(tmp_path: Path, http: Http) -> AsyncIterator[Cluster]:
    """A cluster that checks its data often, and has a quota, a schedule, a running job and dead letters."""
    cluster = Cluster(tmp_path / "cluster", http, long_job_ms=1000, store_check_interval_ms=3000)
    try:
        cluster.start()
        await cluster.wait_ready()
        quotas = {"quotas": {"publishesPerSecond": 1}}
        topics = f"{(await cluster.leader()).url}/v1/topics"
        assert (await http.call("PUT", f"{topics}/limited", json=quotas)).status == 201
        # One job never ends, so that it runs unusually long and its schedule keeps skipping.
        schedule = {"everyMs": 1000, "skipIfUnsettled": True, "message": 1}
        assert (await http.call("PUT", f"{topics}/stuck", json={"leaseMs": 3_600_000})).status == 201
        assert (await http.call("PUT", f"{topics}/stuck/schedules/often", json=schedule)).status == 201
        assert (await http.call("POST", f"{topics}/stuck/consumers/c/pull", json={"waitMs": 20_000})).status == 200
        await dead_letters(http, (await cluster.leader()).url, "failed", 2)
        limits = {"retention": {"ms": 10**9, "messages": 10}, "overflow": "drop-oldest"}
        assert (await http.call("PATCH", f"{topics}/failed.dead", json=limits)).status == 200
        yield cluster
    finally:
        cluster.close(is_kept=False)


@asynccontextmanager
async def load(cluster: Cluster) -> AsyncIterator[None]:
    """Clients publish and consume on every level, some beyond a quota."""
    work = [asyncio.create_task(_work(cluster.http, node)) for node in cluster.nodes.values()]
    try:
        yield
    finally:
        for task in work:
            task.cancel()
        ended = await asyncio.gather(*work, return_exceptions=True)
        assert all(isinstance(end, asyncio.CancelledError) for end in ended), ended


async def _work(http: Http, node: Node) -> None:
    number = 0
    while True:
        number += 1
        priority = "high" if number % 3 == 0 else "low"
        assert (await http.publish(node, "orders", f"{node.name}-{number}", priority=priority)).kind == "acknowledged"
        if number % 5 == 0:
            assert (await http.get(node, "/topic/orders/consume", consumerID="billing", batch=10)).status == 200
            shipping = f"{node.url}/v1/topics/orders/consumers/shipping"
            if leases := ((await http.call("POST", f"{shipping}/pull", json={"max": 10})).body or {}).get("leases"):
                assert (await http.call("POST", f"{shipping}/ack", json={"ack": leases})).status == 200
            # Publishes that arrive together exceed the quota however slow the machine is.
            await asyncio.gather(*(http.publish(node, "limited", "too many") for _ in range(3)))
        await asyncio.sleep(PAUSE_SECONDS)


@pytest.fixture
def prometheus(watched: Cluster, tmp_path: Path) -> Iterator[str]:
    """Where a Prometheus answers that scrapes the cluster."""
    (port,) = free_ports(1)
    file, log = tmp_path / "prometheus.yml", tmp_path / "prometheus.log"
    file.write_text(yaml.safe_dump(configuration(list(watched.nodes.values()))))
    words = [tool("prometheus"), f"--config.file={file}", f"--storage.tsdb.path={tmp_path / 'tsdb'}"]
    with log.open("wb") as output, running([*words, f"--web.listen-address=127.0.0.1:{port}"], output=output):
        yield f"http://127.0.0.1:{port}"
    print(log.read_text()[-2000:])


async def fetch(url: str, **parameters: str) -> tuple[int, Any]:
    """Status and JSON, if it is some, of Prometheus' answer."""
    limit = aiohttp.ClientTimeout(ANSWER_SECONDS)
    async with aiohttp.request("GET", url, params=parameters, timeout=limit) as answer:
        return answer.status, await answer.json() if answer.content_type == "application/json" else None


async def ask(prometheus: str, expression: str) -> list[dict[str, Any]]:
    status, body = await fetch(f"{prometheus}/api/v1/query", query=expression)
    assert status == 200, f"{expression}: {body}"
    return list(body["data"]["result"])


async def without_data(prometheus: str, asked: dict[str, str]) -> dict[str, str]:
    """The expressions that have no answer, or none that is a number."""
    missing = {}
    for name, expression in asked.items():
        samples = await ask(prometheus, expression)
        if not samples or all(sample["value"][1] == "NaN" for sample in samples):
            missing[name] = expression
    return missing


async def wait_for_data(prometheus: str, missing: dict[str, str]) -> None:
    async def all_have_had_data() -> bool:
        nonlocal missing
        missing = await without_data(prometheus, missing)
        return not missing

    try:
        await until("every expression has data", all_have_had_data)
    except TimeoutError:
        pytest.fail(f"without data: {missing}")


async def lose_tables(cluster: Cluster) -> None:
    """A follower starts without the tables of its store. The restart before that has put its rows into a table."""
    node = (await cluster.followers())[0]
    assert await asyncio.to_thread(node.terminate) == 0
    node.start()
    await cluster.wait_ready()
    assert await asyncio.to_thread(node.terminate) == 0
    for table in node.store.glob("*.ldb"):
        table.unlink()
    node.start()


async def test_every_expression_of_the_boards_and_the_rules_has_an_answer_from_a_loaded_cluster(
    watched: Cluster, prometheus: str
) -> None:
    async def answers() -> bool:
        try:
            return (await fetch(f"{prometheus}/-/ready"))[0] == 200
        except aiohttp.ClientError, TimeoutError:
            return False

    async def has_scraped_all() -> bool:
        return len(await ask(prometheus, "falconq_raft_is_leader")) == 3

    async def firing() -> list[tuple[str, str]] | None:
        alerts = [each["metric"] for each in await ask(prometheus, 'ALERTS{alertname="FalconQMessagesLost"}')]
        return [(each["topic"], each["alertstate"]) for each in alerts] or None

    healthy = expressions()
    certificates = healthy.pop(CERTIFICATES)
    repaired, lost, url = {REPAIR: healthy.pop(REPAIR)}, {LOSS: healthy.pop(LOSS)}, watched["n1"].url
    async with load(watched), full_pipeline(watched.http, url):
        await until("Prometheus answers", answers)
        await until("Prometheus has scraped all three nodes", has_scraped_all)
        await wait_for_data(prometheus, healthy)
        assert await ask(prometheus, certificates) == []
        published = await ask(prometheus, healthy["overview, Published, by priority: {{priority}}"])
        busy = {sample["metric"]["priority"] for sample in published if float(sample["value"][1]) > 0}
        assert busy == {"low", "high"}
        assert await ask(prometheus, 'ALERTS{alertstate="firing"}') == []
        _, rules = await fetch(f"{prometheus}/api/v1/rules")
        assert {rule["health"] for group in rules["data"]["groups"] for rule in group["rules"]} == {"ok"}
    assert await without_data(prometheus, repaired | lost) == repaired | lost
    limits = {"retention": {"messages": 1}}
    assert (await watched.http.call("PATCH", f"{url}/v1/topics/failed.dead", json=limits)).status == 200
    assert await until("the first loss fires its alert", firing) == [("failed.dead", "firing")]
    await wait_for_data(prometheus, lost)
    await lose_tables(watched)
    await wait_for_data(prometheus, repaired)
