"""Any node serves any topic: the relay, lists, pulls, tokens and placement across three shards of real processes."""

import asyncio
import gzip
import json
from base64 import b64encode
from collections.abc import Iterator
from functools import partial
from typing import Any

import aiohttp
import pytest

from falconq_cluster.client import Client
from falconq_cluster.client.workers.leasing.leases import Source
from falconq_cluster.tasks.leases import LeaseKeeper
from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.shards import Shards, running_shards, started_shards
from tests.cluster.support.waiting import until
from tests.publishing import LENIENT

ADMIN = "an-admin-token-that-is-long-enough-for-a-node"
AS_ADMIN = {"Authorization": f"Bearer {ADMIN}"}
NAMES = ("shard-0", "shard-1", "shard-2")


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shards]:
    """Each test has families of its own."""
    started = started_shards(tmp_path_factory.mktemp("shards"), 1, 3, 1, admin_token=ADMIN)
    yield started
    logs = started.logs()
    started.close()
    assert "request_failed" not in logs
    assert "loop_failed" not in logs


@pytest.fixture
def shards(processes: Shards, http: Http) -> Shards:
    processes.http = http
    return processes


async def publish(shards: Shards, topic: str, message: object = "m", *, through: str = "shard-0") -> Answer:
    answer = await shards.call(shards.node(through), "POST", f"/v1/topics/{topic}/messages", {"message": message})
    assert answer.status == 201, answer
    return answer


async def test_a_hyphen_stands_for_the_only_consumer_through_every_shard(shards: Shards) -> None:
    await publish(shards, "unnamed")
    consumers = "/v1/topics/unnamed/consumers"
    assert (await shards.call(shards.node(), "PUT", f"{consumers}/mail", {})).status == 201
    for name in NAMES:
        assert (await shards.call(shards.node(name), "PUT", f"{consumers}/-", {"leaseMs": "1m"})).status == 200


async def test_a_task_broker_acknowledges_with_its_pulls_or_else_apart(shards: Shards) -> None:
    def work(topics: list[str]) -> list[int]:
        with Client(shards.node().url, token=token) as client:
            keeper, sources = LeaseKeeper(lambda: client.within(30), 600_000), [Source(each, "c") for each in topics]
            while pulled := keeper.pull(client, sources):
                keeper.finish(pulled[0][1].lease.id)
            keeper.close()
            return [client.consumer(*each).in_flight for each in sources]

    token = AS_ADMIN["Authorization"].split()[1]
    await shards.place(carried1="shard-1", carried2="shard-1", carried3="shard-0")
    for topics in (["carried1", "carried2"], ["carried1", "carried3"]):
        for topic in topics * 3:
            await publish(shards, topic, 1)
        assert await asyncio.to_thread(work, topics) == [0, 0]


async def pull(shards: Shards, *topics: str, through: str = "shard-0", **options: object) -> Answer:
    return await shards.call(shards.node(through), "POST", "/v1/pull", {"topics": topics, "consumer": "c", **options})


async def home(shards: Shards, topic: str) -> str:
    return str((await shards.call(shards.node(), "GET", f"/v1/families/{topic}")).body["shard"])


def messages(answer: Answer) -> list[Any]:
    assert answer.status == 200, answer
    return [delivery["message"] for delivery in answer.body["deliveries"]]


async def metric(shards: Shards, shard: str, start: str) -> float:
    answers = [await shards.call(node, "GET", "/metrics") for node in shards[shard].running]
    lines = [line for answer in answers for line in answer.body["text"].splitlines() if line.startswith(start)]
    return sum(float(line.rpartition(" ")[2]) for line in lines)


async def waiting(shards: Shards, shard: str, count: int) -> None:
    async def probe() -> bool:
        return await metric(shards, shard, "falconq_broker_waiting_polls") == count

    await until(f"{count} polls wait in {shard}", probe, timeout=10)


async def test_racing_first_publishes_through_all_shards_reach_one_home(shards: Shards) -> None:
    topics = [f"race{number}" for number in range(6)]
    answers = await asyncio.gather(*(publish(shards, topic, through=name) for topic in topics for name in NAMES))
    homes = [{answer.headers["FalconQ-Shard"] for answer in answers[3 * n : 3 * n + 3]} for n in range(len(topics))]
    assert all(len(each) == 1 for each in homes)
    assert set().union(*homes) == set(NAMES)
    for topic in topics:
        assert len(messages(await pull(shards, topic, through="shard-2", max=10))) == 3


async def test_a_batch_can_be_the_first_publish_of_a_family(shards: Shards) -> None:
    for number in range(3):
        body = [{"message": n, "priority": ("low", "high")[n % 2]} for n in range(4)]
        answer = await shards.call(shards.node(), "POST", f"/v1/topics/batch{number}/messages:batch", body)
        assert sorted(result["offset"] for result in answer.body["results"]) == [0, 1, 2, 3], answer


async def test_a_relayed_response_is_that_of_the_home_and_names_it(shards: Shards) -> None:
    await shards.place(same="shard-2")
    await publish(shards, "same.orders", "x" * 100_000)
    for method, path in (
        ("GET", "/v1/topics/same.orders"),
        ("HEAD", "/v1/topics/same.orders"),
        ("GET", "/topic/same.orders/peek?offset=0"),
        ("GET", "/topic/same.orders/peek?misspelled=0"),
        ("GET", "/v1/topics/same.missing"),
        ("GET", "/v1/topics/same.%C3%A4%2F"),
        ("POST", "/v1/topics/same.orders/messages:batch"),
    ):
        direct = await shards.call(shards.node("shard-2"), method, path)
        relayed = await shards.call(shards.node("shard-1"), method, path)
        assert relayed.headers.pop("FalconQ-Home") == shards.node("shard-2").url.removeprefix("http://")
        for answer in (direct, relayed):
            del answer.headers["Date"], answer.headers["FalconQ-Index"]
        assert relayed == direct
        assert direct.headers["FalconQ-Shard"] == "shard-2"


async def test_the_relay_follows_the_leader(shards: Shards) -> None:
    await shards.place(led="shard-1")
    for member in ("n2", "n3"):
        await shards.until_ok("POST", "/v1/cluster/leader?shard=shard-1", {"to": member}, shard="shard-1")

        async def reaches_leader() -> bool:
            headers = (await shards.until_ok("POST", "/v1/topics/led/messages", {"message": 1})).headers
            return headers["FalconQ-Node"] == headers.get("FalconQ-Leader")

        await until("a relayed publish reaches the leader", reaches_leader)


async def test_a_relayed_request_is_counted_once(shards: Shards) -> None:
    await shards.place(counted="shard-2")
    await publish(shards, "counted")
    await shards.call(shards.node(), "GET", "/topics/counted/partitions")
    requests = 'falconq_http_requests_total{lane="general",method="GET",route="/topics/{topic}/partitions"'
    assert [await metric(shards, name, requests) for name in ("shard-0", "shard-2")] == [1, 0]
    assert await metric(shards, "shard-0", 'falconq_relayed_requests_total{home="shard-2",outcome="responded"') >= 2


async def test_the_index_of_another_shard_makes_a_read_linearizable(shards: Shards) -> None:
    await shards.place(indexed="shard-1")
    for count in range(1, 4):
        await publish(shards, "indexed")
        for node in shards["shard-1"].running:
            headers = AS_ADMIN | {"FalconQ-Min-Index": "999999999"}
            assert (await shards.call(node, "GET", "/v1/topics/indexed", headers=headers)).body["stored"][
                "messages"
            ] == count


async def test_lists_are_merged_by_name_and_paged(shards: Shards) -> None:
    await shards.place(zzb="shard-0", zza="shard-1", zzc="shard-2", zzd="shard-1")
    for topic in ("zza", "zzb", "zzc", "zzd"):
        await publish(shards, topic)
    node, pages = shards.node("shard-2"), []
    path: str | None = "/v1/topics?after=zz&max=3&consistency=linearizable"
    while path is not None:
        page = await shards.call(node, "GET", path)
        pages.append([each["topic"] for each in page.body["topics"]])
        path = page.headers["Link"][1:].partition(">")[0] if page.body["next"] else None
    assert pages == [["zza", "zzb", "zzc"], ["zzd"]]
    names = await shards.call(node, "GET", "/topics?consistency=linearizable")
    assert names.body["topics"][-4:] == ["zza", "zzb", "zzc", "zzd"]
    one = await shards.call(node, "GET", "/v1/topics?after=zz&max=1&shard=shard-1&consistency=linearizable")
    assert one.body["next"] == "zza"
    assert "shard=shard-1" in one.headers["Link"]
    assert (await shards.call(node, "GET", "/topics?shard=shard-9")).body["code"] == "shard_not_found"


async def test_routes_of_the_cluster_take_a_shard_and_changes_must_name_one(shards: Shards) -> None:
    node = shards.node("shard-2")
    assert len((await shards.call(node, "GET", "/v1/cluster")).body["nodes"]) == 1
    assert len((await shards.call(node, "GET", "/v1/cluster?shard=shard-1")).body["nodes"]) == 3
    assert (await shards.call(node, "GET", "/v1/cluster/backup")).body["details"]["field"] == "shard"
    assert (await shards.call(node, "POST", "/v1/cluster/leader", {"to": "n1"})).body["details"]["field"] == "shard"
    listed = (await shards.call(node, "GET", "/v1/shards")).body
    assert [(each["name"], each["state"], bool(each["status"])) for each in listed["shards"]] == [
        (name, "active", True) for name in NAMES
    ]


async def test_a_pull_leases_from_the_shards_in_the_listed_order_up_to_its_maximum(shards: Shards) -> None:
    await shards.place(pa="shard-1", pb="shard-2", pc="shard-1", pd="shard-0")
    for topic in ("pd", "pc", "pb", "pa"):
        await publish(shards, topic, f"{topic}1")
        await publish(shards, topic, f"{topic}2")
    topics = ("pa", "pb", "pc", "pd")
    assert messages(await pull(shards, *topics, max=3)) == ["pa1", "pa2", "pb1"]
    assert messages(await pull(shards, "p*", max=4, through="shard-2")) == ["pb2", "pc1", "pc2", "pd1"]
    assert messages(await pull(shards, *topics, max=4, order="fair")) == ["pd2"]
    assert (await pull(shards, "pa", "pb/other2", "pd", max=0)).status == 400
    assert (await pull(shards, *topics)).body == {"deliveries": [], "reasons": dict.fromkeys(topics, "empty")}


async def test_a_long_poll_across_shards_ends_with_the_first_message_of_any(shards: Shards) -> None:
    await shards.place(wa="shard-1", wb="shard-2")
    polling = asyncio.create_task(pull(shards, "wa", "wb", waitMs=20_000))
    await waiting(shards, "shard-2", 1)
    await publish(shards, "wb", "late")
    assert messages(await polling) == ["late"]
    await waiting(shards, "shard-1", 0)


async def test_a_worker_that_starts_before_its_topic_exists_follows_it_to_its_home(shards: Shards) -> None:
    path = "/v1/topics/early/consumers/c/pull"
    polling = asyncio.create_task(shards.call(shards.node("shard-1"), "POST", path, {"waitMs": 20_000}))
    several = asyncio.create_task(pull(shards, "early/other", "early2", waitMs=20_000))
    await waiting(shards, "shard-0", 3)
    await shards.place(early="shard-2")
    await publish(shards, "early", "first")
    assert messages(await polling) == messages(await several) == ["first"]


async def test_a_client_disconnect_ends_its_long_poll_in_the_home(shards: Shards) -> None:
    await shards.place(left="shard-2")
    polling = asyncio.create_task(pull(shards, "left", waitMs=20_000))
    await waiting(shards, "shard-2", 1)
    polling.cancel()
    await waiting(shards, "shard-2", 0)


async def test_an_event_stream_is_relayed(shards: Shards) -> None:
    await shards.place(streamed="shard-2")
    await publish(shards, "streamed", 1)
    url = f"{shards.node().url}/v1/topics/streamed/consumers/c/events"
    async with aiohttp.ClientSession() as session, session.get(url, headers=AS_ADMIN) as response:
        for expected in (1, 2):
            while not (line := await response.content.readline()).startswith(b"data:"):
                assert line
            assert json.loads(line[5:])["message"] == expected
            await publish(shards, "streamed", expected + 1)
    await waiting(shards, "shard-2", 0)


async def forward(shards: Shards, source: str, target: str) -> Answer:
    await publish(shards, source)
    lease = (await pull(shards, source)).body["deliveries"][0]["lease"]["id"]
    body = {"ack": [lease], "topic": target, "messages": [{"message": "result"}]}
    return await shards.call(shards.node("shard-2"), "POST", f"/v1/topics/{source}/consumers/c/forward", body)


async def test_the_target_of_a_forward_moves_to_the_source_shard_unless_it_has_held_messages(shards: Shards) -> None:
    await shards.place(source="shard-1", unused="shard-0", used="shard-2")
    await shards.call(shards.node(), "PUT", "/v1/topics/unused", {"partitions": 2})
    await shards.call(shards.node(), "PUT", "/v1/topics/unused/consumers/audit", {"leaseMs": 1234})
    await publish(shards, "used")
    for target in ("unplaced", "unused"):
        assert (await forward(shards, "source", target)).status == 200
        assert await home(shards, target) == "shard-1"
        assert messages(await pull(shards, target)) == ["result"]
    assert (await shards.call(shards.node(), "GET", "/v1/topics/unused")).body["partitions"] == 2
    assert (await shards.call(shards.node(), "GET", "/v1/topics/unused/consumers/audit")).body["leaseMs"] == 1234
    assert (await forward(shards, "source", "used")).body["code"] == "other_shard"


@pytest.mark.parametrize("first", ["topic", "dead-letter topic", "both"])
async def test_a_topic_and_its_dead_letter_topic_end_up_together(shards: Shards, first: str) -> None:
    topic, failed, node = f"t-{first[0]}", f"f-{first[0]}", shards.node("shard-1")
    if first != "dead-letter topic":
        await shards.place(**{topic: "shard-2"})
        await publish(shards, topic)
    if first != "topic":
        await shards.place(**{failed: "shard-1"})
        assert (await shards.call(node, "PUT", f"/v1/topics/{failed}", {})).status == 201
    answer = await shards.call(node, "PUT", f"/v1/topics/{topic}", {"deadLetterTopic": failed})
    assert answer.body.get("deadLetterTopic") == failed, answer
    assert await home(shards, topic) == await home(shards, failed)


@pytest.mark.parametrize(
    ("settings", "version", "is_target_used", "status"),
    [({}, '"fff"', False, 412), ({"partitions": 1}, "*", False, 400), ({}, "*", True, 400)],
    ids=["version", "setting", "target"],
)
async def test_a_refused_request_moves_no_family(shards, request, settings, version, is_target_used, status) -> None:
    topic, failed = (f"{name}-{request.node.callspec.id}" for name in ("kept", "failed"))
    await shards.place(**{topic: "shard-2", failed: "shard-0"})
    await shards.until_ok("PUT", f"/v1/topics/{topic}", {"partitions": 2})
    if is_target_used:
        await publish(shards, failed)
    body, headers = settings | {"deadLetterTopic": failed}, AS_ADMIN | {"If-Match": version}
    assert (await shards.call(shards.node(), "PATCH", f"/v1/topics/{topic}", body, headers=headers)).status == status
    assert [await home(shards, name) for name in (topic, failed)] == ["shard-2", "shard-0"]


async def test_the_topics_of_a_stream_are_placed_round_robin_however_full_the_shards_are(shards: Shards) -> None:
    await shards.place(**{f"full{number}{name}": name for number in range(9) for name in NAMES[:2]})
    answers = await asyncio.gather(*(publish(shards, f"clicks-{number}") for number in range(9)))
    assert sorted(answer.headers["FalconQ-Shard"] for answer in answers) == sorted(NAMES * 3)


async def test_a_relayed_wait_ends_without_messages_when_its_token_expires(shards: Shards) -> None:
    await shards.place(near="shard-1", far="shard-2")
    node = shards.node("shard-1")
    wait = {"waitMs": 20_000}
    for topic in ("near", "far"):
        await shards.call(node, "PUT", f"/v1/topics/{topic}", {})
        await shards.call(node, "PUT", f"/v1/topics/{topic}/consumers/c", {})
    created = await shards.call(node, "POST", "/v1/tokens", {"name": "brief", "roles": ["consume"], "ttlMs": 4000})
    call = partial(shards.call, node, headers={"Authorization": f"Bearer {created.body['token']}"})
    waits = asyncio.gather(
        call("POST", "/v1/topics/far/consumers/c/pull", wait),
        call("POST", "/v1/pull", wait | {"topics": ["near", "far"], "consumer": "c"}),
    )

    async def is_refused() -> bool:
        return (await call("GET", "/v1/topics")).status == 401

    await until("the token has expired", is_refused)
    await publish(shards, "far")
    single, several = await waits
    assert (single.status, several.status, several.body["deliveries"]) == (204, 200, [])


async def test_a_token_is_valid_in_every_shard_until_it_is_revoked(shards: Shards) -> None:
    await shards.place(mine="shard-2")
    body = {"name": "app", "roles": ["publish:mine", "consume:mine"], "quotas": {"requests": 1}}
    body |= {"secret": "the-secret-of-this-app", "tokenSet": "shop"}
    created = await shards.call(shards.node("shard-1"), "POST", "/v1/tokens", body)
    assert "FalconQ-Late-Shards" not in created.headers
    headers = {"Authorization": f"Bearer {created.body['token']}"}

    async def statuses(topic: str) -> list[int]:
        path = f"/v1/topics/{topic}/messages"
        return [
            (await shards.call(shards.node(name), "POST", path, {"message": 1}, headers=headers)).status
            for name in NAMES
        ]

    assert await statuses("mine") == [201] * 3
    assert await statuses("theirs") == [403] * 3
    assert (await shards.call(shards.node(), "GET", "/v1/families/theirs")).body["placed"] is False
    assert (await shards.call(shards.node(), "GET", "/topics", headers=headers)).body == {"topics": ["mine"]}
    listed = (await shards.call(shards.node("shard-2"), "GET", "/v1/tokens")).body["tokens"]
    assert {token["name"]: token["tokenSet"] for token in listed}["app"] == "shop"
    assert (await shards.call(shards.node("shard-2"), "DELETE", "/v1/tokens/app?mode=withdraw")).status == 200
    assert await statuses("mine") == [401] * 3
    assert (await shards.call(shards.node("shard-1"), "POST", "/v1/tokens", body)).status == 201
    assert await statuses("mine") == [201] * 3
    assert (await shards.call(shards.node("shard-2"), "DELETE", "/v1/tokens/app")).status == 200
    assert await statuses("mine") == [401] * 3


async def test_only_the_change_of_a_token_reports_the_shards_that_have_missed_it(tmp_path, http: Http) -> None:
    async with running_shards(tmp_path, http, 1, 1, admin_token=ADMIN) as shards:
        shards.node("shard-1").kill()
        calls = [
            shards.call(shards.node(), *call)
            for number in range(10)
            for call in (
                ("POST", "/v1/tokens", {"name": f"app-{number}", "roles": ["publish:mine"]}),
                ("PATCH", "/v1/shards/shard-0", {"open": bool(number % 2)}),
            )
        ]
        late = [answer.headers.get("FalconQ-Late-Shards") for answer in await asyncio.gather(*calls)]
        assert late == ["shard-1", None] * 10


async def test_a_shard_that_has_missed_a_token_does_not_report_it_as_invalid(tmp_path, http: Http) -> None:
    async with running_shards(tmp_path, http, 1, 1, admin_token=ADMIN) as shards:
        await shards.place(mine="shard-1")
        await publish(shards, "mine")
        shards.node("shard-1").kill()
        created = await shards.call(shards.node(), "POST", "/v1/tokens", {"name": "app", "roles": ["publish:mine"]})
        assert created.headers["FalconQ-Late-Shards"] == "shard-1"
        shards.node().kill()
        shards["shard-1"].start()
        await shards["shard-1"].wait_ready()

        async def status_with(token: str) -> int:
            node, headers = shards.node("shard-1"), {"Authorization": f"Bearer {token}"}
            return (await shards.call(node, "POST", "/v1/topics/mine/messages", {"message": 1}, headers=headers)).status

        async def is_accepted() -> bool:
            status = await status_with(created.body["token"])
            assert status in (201, 503)
            return status == 201

        assert await status_with(created.body["token"]) == 503
        shards["shard-0"].start()
        await until("the shard has copied the token", is_accepted)
        assert await asyncio.gather(*(status_with(f"wrong-{number}") for number in range(20))) == [401] * 20


async def test_only_an_empty_shard_is_removed_and_its_families_are_placed_anew(shards: Shards) -> None:
    shards.make("spare").start()
    await shards.add("spare", is_open=False)
    await shards.place(passing="spare")
    await publish(shards, "passing")
    assert (await shards.call(shards.node(), "DELETE", "/v1/shards/spare")).status == 412
    assert (await shards.call(shards.node(), "DELETE", "/v1/topics/passing")).status == 200
    assert (await shards.call(shards.node("shard-2"), "DELETE", "/v1/shards/spare")).status == 200
    assert (await publish(shards, "passing")).headers["FalconQ-Shard"] in NAMES

    async def has_stopped() -> bool:
        return not await shards["spare"].is_ready(shards.node("spare"))

    await until("the removed shard is not ready", has_stopped)
    shards.clusters.pop("spare").close()


async def test_a_stopping_node_ends_the_long_polls_that_it_relays(shards: Shards) -> None:
    await shards.place(drained="shard-2", drained2="shard-0")
    node = shards["shard-1"]["n3"]
    single = shards.call(node, "POST", "/v1/topics/drained/consumers/c/pull", {"waitMs": 20_000})
    body = {"topics": ["drained", "drained2"], "consumer": "d", "waitMs": 20_000}
    polling = asyncio.gather(single, shards.call(node, "POST", "/v1/pull", body))
    await waiting(shards, "shard-2", 2)
    assert await asyncio.to_thread(node.terminate) == 0
    assert [answer.status for answer in await polling] == [204, 200]
    assert "requests_were_cut_off" not in node.log_tail()
    await shards.until_ok("POST", "/v1/topics/indexed/messages", {"message": "through another member"})


@pytest.mark.parametrize("homes", [("shard-1", "shard-1", "shard-1"), NAMES], ids=["one", "three"])
async def test_a_retried_pull_gets_the_leases_of_all_its_topics_at_any_node(shards, homes) -> None:
    topics = [f"retried{len(set(homes))}{letter}" for letter in "abc"]
    await shards.place(**dict(zip(topics, homes, strict=True)))
    for topic, message in zip(topics, ("small", "small", "large" * 100), strict=True):
        await publish(shards, topic, message)

    async def leases(node, names, pull_id, *, is_retry):
        headers = AS_ADMIN | {"Pull-Id": pull_id * 32, "Pull-Retry": str(is_retry).lower()}
        body = {"topics": names, "consumer": "c", "max": 4, "maxBytes": 200, "leaseMs": 600_000}
        answer = await shards.call(node, "POST", "/v1/pull", body, headers=headers)
        assert answer.status == 200, answer
        return {(each["topic"], each["lease"]["id"], each["deliveryCount"]) for each in answer.body["deliveries"]}

    async def all_can_deliver():
        reads = [(node, topic) for node in shards["shard-1"].running for topic in topics]
        paths = [(node, f"/v1/topics/{topic}?consistency=linearizable") for node, topic in reads]
        return {(await shards.call(node, "GET", path)).status for node, path in paths} == {200}

    await until("every member has the messages", all_can_deliver)
    first: set[tuple[str, str, int]] = set()
    for topic in topics:  # A shard that is slower than the others would be left out of a single pull.
        first |= await leases(shards.node(), [topic], "1", is_retry=False)
    assert len({lease for _, lease, _ in first}) == 3
    await publish(shards, topics[0], "newer")
    for node in (each for shard in shards for each in shard.running):
        assert await leases(node, topics[::-1], "1", is_retry=True) == first
    (newer,) = await leases(shards.node(), topics, "2", is_retry=True)  # This one's first try has never arrived.
    for topic, lease, _ in (*first, newer):
        acked = await shards.call(shards.node(), "POST", f"/v1/topics/{topic}/consumers/c/ack", {"ack": [lease]})
        assert acked.body["ok"] == 1


async def test_a_relayed_batch_or_append_has_the_status_of_its_refusal(shards: Shards) -> None:
    await shards.place(strict="shard-2")
    node, path = shards.node("shard-1"), "/v1/topics/strict"
    await shards.until_ok("PUT", path, {"retention": {"messages": 700}})
    faulty = [{"message": 1}, {"message": 2, "priority": "none"}]
    assert (await shards.call(node, "POST", f"{path}/messages:batch", faulty)).status == 400
    lenient = await shards.call(node, "POST", f"{path}/messages:batch", faulty, headers=AS_ADMIN | LENIENT)
    assert [each.get("code") for each in lenient.body["results"]] == [None, "unknown_priority"]
    headers = {"Authorization": f"Basic {b64encode(f'shipper:{ADMIN}'.encode()).decode()}", "Content-Encoding": "gzip"}
    headers["Idempotency-Key"] = "k"  # Without one, no part of the batch would be stored.
    body = gzip.compress(b"{}\n" * 1002)
    refused = await shards.http.call("POST", f"{node.url}{path}/stream", data=body, headers=headers)
    assert (refused.status, refused.headers["FalconQ-Shard"]) == (429, "shard-2")
    assert refused.body["details"]["stored"] == [[0, 500]]
    assert (await shards.call(node, "GET", path)).body["stored"]["messages"] == 502
