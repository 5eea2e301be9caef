"""A pull from several topics that carries acknowledgements."""


async def test_it_sees_the_effect_of_its_acknowledgements_and_then_waits_without_proposing(make_cluster, http):
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    [node] = cluster.running

    async def call(method, path, **body):
        answer = await http.call(method, f"{node.url}/v1/{path}", json=body)
        assert answer.status < 300, answer.body
        return answer

    async def pull(before=None, **options):
        ack = {} if before is None else {"a": [each["lease"]["id"] for each in before.body["deliveries"]]}
        return await call("POST", "pull", topics=list("abcdefgh"), consumer="c", ack=ack, **options)

    for topic in "abcdefgh":
        await call("PUT", f"topics/{topic}")
        await call("PUT", f"topics/{topic}/consumers/c", maxInFlight=1)
    for number in (1, 2):
        await call("POST", "topics/a/messages", message=number)
    second = await pull(await pull())
    assert [each["message"] for each in second.body["deliveries"]] == [2]
    last = await pull(second, waitMs=300)
    assert last.body == {"deliveries": [], "reasons": dict.fromkeys("abcdefgh", "empty")}
    assert int(last.headers["FalconQ-Index"]) - int(second.headers["FalconQ-Index"]) < 8
