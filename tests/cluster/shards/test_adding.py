"""Added and restored shards, with real processes."""

from pathlib import Path

from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.operated_shards import invoke
from tests.cluster.support.shard_topics import publish, stored, wait_topics
from tests.cluster.support.shards import FIRST, Shards, running_shards
from tests.cluster.support.waiting import until

ADMIN = "an-admin-token-that-is-long-enough-for-a-node"


async def test_added_shards_change_nothing_until_they_are_opened(tmp_path: Path, http: Http) -> None:
    async with running_shards(tmp_path, http, 1, 1, is_open=False) as shards:
        assert (await shards.until_ok("POST", "/v1/shards", {"name": "shard-1"})).status == 200
        position = (await shards.until_ok("GET", "/v1/shards")).body["position"]
        for topic in ("a", "b", "c"):
            assert (await publish(shards, topic, 1, through="shard-1")).headers["FalconQ-Shard"] == FIRST
        assert (await shards.until_ok("GET", "/v1/shards")).body["position"] == position
        # A dead-letter topic that is deleted and created again must stay beside its topic.
        await shards.until_ok("PUT", "/v1/topics/a", {"deadLetterTopic": "failed"})
        await shards.until_ok("DELETE", "/v1/topics/failed")
        assert (await shards.call(shards.node(), "PUT", "/v1/families/failed", {"shard": "shard-1"})).status == 409
        await shards.until_ok("PATCH", "/v1/shards/shard-1", {"open": True})
        # The families from before the shard was opened count too.
        assert [(await publish(shards, topic, 1)).headers["FalconQ-Shard"] for topic in "xyz"] == ["shard-1"] * 3
        assert (await shards.until_ok("PUT", "/v1/topics/failed", {})).headers["FalconQ-Shard"] == FIRST
        await shards.until_ok("PATCH", "/v1/shards/shard-0", {"open": False})
        await shards.until_ok("DELETE", "/v1/topics/b")
        homes = [(await publish(shards, topic, 1)).headers["FalconQ-Shard"] for topic in ("a", "a.more", "b", "new")]
        assert homes == [FIRST, FIRST, FIRST, "shard-1"]


async def test_restored_shards_serve_once_they_are_adopted_and_accepted(tmp_path: Path, http: Http) -> None:
    async with running_shards(tmp_path, http, 1, 1, is_open=False, admin_token=ADMIN) as shards:
        token = (await shards.until_ok("POST", "/v1/tokens", {"name": "old", "roles": ["admin"]})).body["token"]
        for topic in ("stays", "leaves"):
            await publish(shards, topic, 1)
        await shards.until_ok("POST", "/v1/tokens", {"name": "other", "roles": ["admin"]})
        early = await shards.backup(FIRST)
        await shards.place(later="shard-1")
        await shards.place(later="shard-1")
        await publish(shards, "later", 1)
        await shards.until_ok("DELETE", "/v1/tokens/old")
        await shards.move_to_new("shard-2", "leaves")
        await publish(shards, "leaves", 2)
        of_one = await shards.backup("shard-1")

        shards[FIRST].kill_all()
        assert (await publish(shards, "later.more", 1, through="shard-2")).status == 201
        assert (await publish(shards, "stays", 2, through="shard-2")).status == 503
        assert (await shards.call(shards.node("shard-1"), "GET", "/topics")).status == 503
        shards["shard-1"].kill_all()
        shards.make(FIRST, backup=early).start()
        assert "adopt" in str(await until("it has formed", lambda: only_reason(shards)))
        assert (await publish(shards, "leaves", "refused")).body["code"] == "shard_unavailable"

        async def adopt(**body: object) -> Answer:
            return await shards.call(shards.node(), "POST", "/v1/shards:adopt", body)

        assert "shard-1 did not respond" in (await adopt()).body["detail"]
        assert "(leaves)" in (await adopt(without=["shard-1"])).body["detail"]
        adopted = await adopt(without=["shard-1"], force=True)
        assert [each["state"] for each in adopted.body["shards"]] == ["active", "lost", "active"]
        assert (await adopt()).status == 200
        revoked = await invoke(["token", "revoke", "other", "--url", shards.node().url], 0, FALCONQ_TOKEN=ADMIN)
        assert "still accepted by shard-1" in revoked.stderr
        as_revoked = {"Authorization": f"Bearer {token}"}
        assert (await shards.call(shards.node(), "GET", "/v1/cluster", headers=as_revoked)).status == 401
        assert await stored(shards, "leaves") == [1, 2]
        assert await stored(shards, "stays", through="shard-2") == [1]
        assert (await publish(shards, "later", "refused")).status == 503

        shards.make("shard-1", backup=of_one).start()
        await shards.until_ok("POST", "/v1/shards/shard-1/accept")
        assert await stored(shards, "later", through="shard-2") == [1]
        await wait_topics(shards, shard0=1, shard1=1, shard2=1)


async def only_reason(shards: Shards) -> str | None:
    reasons = (await shards[FIRST].readiness(shards.node())).body.get("reasons", [])
    return reasons[0] if len(reasons) == 1 else None
