"""A node may stop only if the others are connected to each other."""

from tests.cluster.support.waiting import until


async def test_the_leader_is_needed_while_the_link_between_its_followers_is_cut(make_cluster, http):
    cluster = make_cluster(is_proxied=True)
    leader = cluster["n1"]
    cluster.start()
    await cluster.wait_ready()

    async def leads():
        return (await http.call("POST", f"{leader.url}/v1/cluster/leader", json={"to": "n1"})).status == 200

    async def may_stop():
        return (await http.get(leader, "/v1/health/quorum-critical")).status == 200

    async def names_the_link():
        return "n2 and n3 are not connected" in (await http.get(leader, "/v1/health/quorum-critical")).body["reasons"]

    await until("n1 leads", leads)
    await until("n1 may stop", may_stop)
    cluster.proxies.cut("n2", "n3")
    await until("n1 names the missing link", names_the_link)
    await cluster.wait_ready()
    assert not await may_stop()
    cluster.proxies.heal()
    await until("n1 may stop again", may_stop)
