"""Backups in a real S3 server, and the chart's program that begins a new cluster from one."""

import asyncio
import base64
import json
import os
import shutil
import sys
import threading
import time
from contextlib import contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from falconq_cluster.cli.backups.buckets import PART_BYTES
from falconq_cluster.client import Client
from tests.cluster.support.clients import Publishers
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.object_storage import object_storage
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.processes import node_environment
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.deploy.chart import template
from tests.deploy.tools import only

pytestmark = [pytest.mark.needs("weed"), pytest.mark.xdist_group("buckets")]

ADMIN = "the-admin-token-of-this-test"
cli = Cluster.cli


@pytest.fixture(scope="module")
def storage(tmp_path_factory):
    with object_storage(tmp_path_factory.mktemp("storage")) as running:
        yield running


@pytest.fixture(autouse=True)
def bucket(storage, monkeypatch):
    storage.use(monkeypatch)
    return storage.new_bucket()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Its backup needs several parts."""
    with single_node(tmp_path_factory.mktemp("node")) as running, Client(running.url) as client:
        for _ in range(2 * PART_BYTES // 400_000 + 1):
            client.publish("large", base64.b64encode(os.urandom(300_000)).decode())
        yield running


def back_up(url, address, *options, token=""):
    done = cli("cluster", "backup", address, "--url", url, "--json", *options, token=token)
    assert done.returncode == 0, done.stderr
    time.sleep(1 - time.time() % 1)  # Another backup within the same second would have the same name.
    return json.loads(done.stdout)


def error_of(done, code):
    """Returns the command's only line."""
    assert (done.returncode, done.stdout) == (code, ""), done
    (line,) = done.stderr.splitlines()
    return line


async def start_init_container(cluster, name, address):
    """Runs the rendered command of that member's init container, with the addresses of the test's members."""
    pod = only(template({"restoreFrom": address}), "StatefulSet")["spec"]["template"]["spec"]
    (container,) = pod["initContainers"]
    (cluster.directory / "token").write_text(ADMIN)
    settings = {"data_dir": cluster[name].data, "node_id": f"falconq-{int(name[1]) - 1}"}
    cluster[name].data.parent.mkdir(exist_ok=True)
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-u", *container["command"][1:], container["args"][0], cluster["n2"].url, cluster["n3"].url),
        env=node_environment(settings | {"token_file": cluster.directory / "token"}),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )


async def ended(process, code=0):
    try:
        output, _ = await asyncio.wait_for(process.communicate(), DEADLINE_SECONDS)
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == code, output
    return output.decode()


@pytest.mark.needs("helm")
async def test_a_new_installation_has_what_the_backup_covered_and_never_restores_it_again(
    make_cluster, http, ledger, bucket, storage
):
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    nodes = list(cluster.nodes.values())
    async with Publishers(http, nodes, ledger, topic="t", count=4, pace_seconds=0.01) as publishers:
        await publishers.acknowledge(300)
    async with Publishers(http, nodes, Ledger(), topic="load", count=4, pace_seconds=0.01) as publishers:
        await publishers.acknowledged_after(time.monotonic())
        address = (await asyncio.to_thread(back_up, nodes[1].url, f"s3://{bucket}/falconq/"))["file"]
    assert f"{address} is intact" in cli("backup", "check", address).stdout
    cluster.kill_all()
    for each in nodes:
        each.wipe()

    assert "copies the data" in await ended(await start_init_container(cluster, "n2", address))
    cluster.start("n2")
    mistyped = await start_init_container(cluster, "n1", f"s3://{bucket}/falconq/mistyped.backup")
    assert cluster["n3"].url in await read_until(mistyped, cluster["n3"].url), "it waits for every member"
    cluster.start("n3")
    assert address in await ended(mistyped, code=78)
    assert not list(cluster["n1"].data.parent.glob(f"{cluster['n1'].data.name}*/*"))
    assert "Restored cluster" in await ended(await start_init_container(cluster, "n1", address))
    cluster.start("n1")
    await cluster.wait_ready()
    assert await cluster.verify(ledger, "t") >= 300

    async with Publishers(http, nodes, ledger, topic="t", count=4, pace_seconds=0.01) as publishers:
        await publishers.acknowledge(50)
    storage.client.delete_object(Bucket=bucket, Key=address.split("/", 3)[3])
    cluster["n1"].kill()
    assert "the volume has data" in await ended(await start_init_container(cluster, "n1", address))
    cluster["n1"].wipe()
    assert "joins it" in await ended(await start_init_container(cluster, "n1", address))
    cluster.start("n1")
    await cluster.wait_ready()
    assert await cluster.verify(ledger, "t") >= 350

    cluster.kill_all()
    cluster["n1"].wipe()
    cluster["n3"].wipe()
    recovered = cli("node", "recover", "--sole-survivor", "--data-dir", str(cluster["n2"].data), typed="n2\n")
    assert recovered.returncode == 0, recovered
    cluster.start("n2", "n3")
    assert "joins it" in await ended(await start_init_container(cluster, "n1", address))
    cluster.start("n1")
    await cluster.wait_ready()
    assert await cluster.verify(ledger, "t") >= 350


@pytest.mark.needs("helm")
async def test_members_with_tokens_say_that_they_have_no_cluster_and_an_interrupted_restore_is_done_again(
    make_cluster, bucket, tmp_path
):
    with single_node(tmp_path) as earlier:
        address = back_up(earlier.url, f"s3://{bucket}/")["file"]
    cluster = make_cluster(admin_token=ADMIN)
    cluster.start("n2", "n3")
    data = cluster["n1"].data
    (left := data.with_name(f"{data.name}.incoming") / "left").mkdir(parents=True)
    assert "Restored cluster" in await ended(await start_init_container(cluster, "n1", address))
    assert (left.parent.exists(), (data / "left").exists()) == (False, False)
    assert cli("node", "verify", str(data)).returncode == 0


async def read_until(process, text):
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (line := (await process.stdout.readline()).decode()) and text not in line:
            pass
    return line


def test_a_backup_of_several_parts_is_restored_and_never_overwritten(node, bucket, tmp_path):
    address = f"s3://{bucket}/one.backup"
    assert back_up(node.url, address)["bytes"] > 2 * PART_BYTES
    assert "already exists" in error_of(cli("cluster", "backup", address, "--url", node.url), 2)
    restored = cli("node", "restore", address, "--data-dir", str(tmp_path / "data"))
    assert restored.returncode == 0, restored
    assert cli("node", "verify", str(tmp_path / "data")).returncode == 0


def test_keep_deletes_only_older_backups_of_this_cluster(node, bucket, storage, tmp_path):
    folder = f"s3://{bucket}/shared/"
    with single_node(tmp_path) as other:
        others = back_up(other.url, folder)["file"]
    first = back_up(node.url, folder)["file"]
    own = first.split("/", 3)[3].rpartition("/")[0]
    old = [f"{own}/falconq-2020010{day}T000000Z.backup" for day in (1, 2)]
    kept = [
        f"{own}/mine.backup",
        f"{own}/deeper/falconq-20190101T000000Z.backup",
        "shared/falconq-20190101T000000Z.backup",
    ]
    for key in (*old, *kept):
        storage.client.put_object(Bucket=bucket, Key=key, Body=b"old")
    last = back_up(node.url, folder, "--keep", "2")
    assert last["removed"] == [f"s3://{bucket}/{key}" for key in old]
    assert set(storage.addresses(bucket)) == {others, first, last["file"], *(f"s3://{bucket}/{key}" for key in kept)}


async def test_a_run_that_misses_a_shard_counts_as_no_set(tmp_path, http, bucket, storage):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1, 1)

        async def night(*options, code=0):
            await asyncio.sleep(1)  # The names have whole seconds.
            done = await cluster.run(
                "cluster", "backup", f"s3://{bucket}/", "--json", "--keep", "2", *options, code=code
            )
            return [json.loads(line)["file"] for line in done.stdout.splitlines()]

        first = await night()
        cluster["shard-1"].kill_all()
        failed = await night("--timeout", "2s", code=69)
        cluster["shard-1"].start()
        await cluster["shard-1"].wait_ready()
        second = await night()
        assert (len(first), len(failed)) == (2, 1)
        assert storage.addresses(bucket) == sorted([*first, *failed, *second])
        third = await night()
        assert storage.addresses(bucket) == sorted([*second, *third])


async def test_a_restored_copy_leaves_the_backups_of_its_original_alone(tmp_path, http, bucket, storage):
    with sharded(tmp_path, http) as cluster:
        await cluster.form(1, 1)
        await cluster.run("cluster", "backup", f"s3://{bucket}/")
        await cluster.run("cluster", "backup", file := tmp_path / "first.backup", "--shard", "shard-0")
        originals = storage.addresses(bucket)
        await cluster.restore("shard-0", file)

        async def awaits_adoption():
            shards = await http.ask(cluster["shard-0"]["n1"], "/v1/shards")
            return shards is not None and "shard adopt" in (shards.body.get("unavailable") or "")

        await until("the restored shard says that it must be adopted", awaits_adoption)
        refused = await cluster.run(
            "cluster", "backup", f"s3://{bucket}/", "--shard", "shard-0", "--keep", "1", code=69
        )
        assert "falconq shard adopt" in refused.stderr
        assert storage.addresses(bucket) == originals


@pytest.mark.parametrize(
    ("variables", "wrong_bucket", "reason"),
    [
        ({}, "mistyped", "the bucket does not exist"),
        ({"AWS_ACCESS_KEY_ID": "unknown"}, "", "does not know these credentials"),
        ({"AWS_SECRET_ACCESS_KEY": "wrong"}, "", "refuses these credentials"),
    ],
)
def test_a_wrong_bucket_and_wrong_credentials_each_give_one_error(
    node, bucket, storage, tmp_path, monkeypatch, variables, wrong_bucket, reason
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    address, data = f"s3://{wrong_bucket or bucket}/one.backup", tmp_path / "data"
    for words, code in (
        (("cluster", "backup", address, "--url", node.url), 74),
        (("backup", "check", address), 78),
        (("node", "restore", address, "--data-dir", str(data)), 78),
    ):
        line = error_of(cli(*words), code)
        assert (address in line, reason in line) == (True, True), line
    assert (storage.addresses(bucket), data.exists()) == ([], False)
    assert "mistyped" not in [each["Name"] for each in storage.client.list_buckets()["Buckets"]]


def test_a_malformed_endpoint_is_named_and_not_shown(bucket, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://key:hidden@127.0.0.1:1")
    line = error_of(cli("backup", "check", f"s3://{bucket}/one.backup"), 78)
    assert "AWS_ENDPOINT_URL" in line
    assert "hidden" not in line


@contextmanager
def relay(port, breaks):
    """Yields the URL of a relay to this port. It hangs up on the requests that `breaks` chooses."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if self.command == "PUT" and breaks(self.path):
                return
            upstream = HTTPConnection("127.0.0.1", port, timeout=DEADLINE_SECONDS)
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            self.send_response(response.status)
            for name, value in response.getheaders():
                if name.lower() not in ("transfer-encoding", "connection"):
                    self.send_header(name, value)
            self.end_headers()
            if self.command == "GET" and breaks(self.path):
                self.wfile.write(response.read(PART_BYTES * 3 // 2))
            else:
                shutil.copyfileobj(response, self.wfile)
            upstream.close()

        do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = forward  # noqa: N815

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize("broken", ["upload", "download"])
def test_a_transfer_that_breaks_gives_one_error_leaves_no_backup_and_deletes_none(
    node, bucket, storage, monkeypatch, broken
):
    earlier = back_up(node.url, f"s3://{bucket}/")["file"]
    with (
        relay(storage.port, lambda path: "partNumber=2" in path) as endpoint,
        relay(node.http_port, lambda path: "/backup" in path) as url,
    ):
        if broken == "upload":
            monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        done = cli(
            "cluster", "backup", f"s3://{bucket}/", "--keep", "1", "--url", url if broken == "download" else node.url
        )
    line = error_of(done, 74 if broken == "upload" else 69)
    assert (f"the connection to {endpoint} failed" if broken == "upload" else "breaks off") in line
    assert storage.addresses(bucket) == [earlier]


@pytest.mark.parametrize("address", ["s3://", "s3://b//x", "s3://b/../x", "s3://b/a b", "gs://b/x", "S3://b/x"])
def test_a_malformed_address_is_refused_and_never_taken_for_a_directory(address, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, sys.path)))
    done = cli("cluster", "backup", f"{address}/", "--url", "http://127.0.0.1:1")
    assert "s3://BUCKET/FOLDER/" in error_of(done, 2)
    assert not list(tmp_path.iterdir())
