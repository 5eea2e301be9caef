"""Topic files neither remove keys' own limits, nor lose them in an export."""

import json

from falconq_cluster.client import Client
from tests.cluster.support.harness import Cluster
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS


def test_apply_keeps_limits_and_an_export_restores_them(tmp_path):
    with single_node(tmp_path) as node, Client(node.url, timeout_s=DEADLINE_SECONDS) as client:

        def falconq(*arguments):
            done = Cluster.cli(*map(str, arguments), "--url", node.url)
            assert done.returncode == 0, done
            return done

        limit, directory = client.limit_key("t", "acme", max_in_flight=20, rate="1/h"), tmp_path / "exported"
        client.put_consumer("t", "c")
        assert "falconq limit import" in falconq("topic", "export", "t", directory).stderr
        client.put_topic("t", {"maxInFlightPerKey": 2})
        falconq("apply", "-f", directory / "topic.json", "--yes")
        assert (client.topic("t").settings["maxInFlightPerKey"], client.key_limits("t").limits) == (0, [limit])
        client.delete_topic("t")
        falconq("apply", "-f", directory / "topic.json", "--yes")
        assert json.loads(falconq("limit", "import", "t", directory / "limits.json", "--json").stdout) == {"count": 1}
        assert client.key_limits("t").limits == [limit]
