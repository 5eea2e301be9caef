"""`python -m chaos watch` judges real nodes, with shards, TLS and tokens, and can demand evidence of a fault."""

import asyncio
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trustme
from typer.testing import CliRunner

from chaos.__main__ import app
from chaos.clients.workloads import Clients
from chaos.discovery import Credentials, UnavailableError, call
from chaos.judge.coverage import Requirements
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import judge as judge_history
from chaos.judge.operations import fold
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

ROOT = Path(__file__).parents[3]
ADMIN = "an-admin-token-only-for-these-tests"


class Judge:
    """A running `watch` command."""

    def __init__(self, process, directory):
        self.process = process
        self.load_file = directory / "load"
        self.runs = directory / "runs"

    async def wait_for_load(self):
        async def is_loading():
            assert self.process.returncode is None, await self.process.stdout.read()
            return self.load_file.exists()

        await until("the load runs", is_loading)

    async def verdict(self):
        """Ends the load, and returns the exit code and the output."""
        self.load_file.unlink(missing_ok=True)
        output, _ = await asyncio.wait_for(self.process.communicate(), 2 * DEADLINE_SECONDS)
        return self.process.returncode, output.decode()


@asynccontextmanager
async def watching(directory, *words):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "chaos", "watch", *words),
        *("--out", directory / "runs", "--load-file", directory / "load"),
        cwd=ROOT,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        yield Judge(process, directory)
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def test_a_run_without_a_fault_gets_a_warning_and_is_void_if_a_fault_is_demanded(tmp_path, make_cluster):
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()

    async def run(directory, *words):
        quiet = ("--nodes", f"n1={cluster['n1'].url}", "--seconds", "2", "--outage-seconds-min", "60")
        async with watching(directory, *quiet, *words) as judge:
            await asyncio.wait_for(judge.process.wait(), 2 * DEADLINE_SECONDS)
            return await judge.verdict()

    (code, output), (demanding_code, demanding_output) = await asyncio.gather(
        run(tmp_path / "default"), run(tmp_path / "demanding", "--faults-min", "1")
    )
    assert (code, "warning: no fault was seen" in output) == (0, True), output
    assert (demanding_code, "void because there were 0 faults" in demanding_output) == (1, True), demanding_output
    (history,) = tmp_path.glob("demanding/runs/*/history.jsonl")
    result = CliRunner().invoke(app, ["judge", str(history), "--faults-min", "0"])
    assert result.exit_code == 0, result.output


async def test_an_experiment_that_the_judge_is_told_of_counts_as_a_fault_only_if_it_ends(tmp_path, make_cluster):
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    async with watching(tmp_path, "--nodes", f"n1={cluster['n1'].url}", "--outage-seconds-min", "60") as judge:
        await judge.wait_for_load()
        judge.load_file.write_text("begins failed\nbegins time-back\nends time-back\nbegins unfinished\n")
        await judge.verdict()
    history = fold(read_history(next(judge.runs.glob("*/history.jsonl"))))
    assert [fault.mode for fault in history.faults] == ["time-back"]


async def test_a_kill_within_an_experiment_is_one_fault_with_the_pause_of_its_member(tmp_path, make_cluster):
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    async with watching(tmp_path, "--nodes", f"n1={cluster['n1'].url}") as judge:
        await judge.wait_for_load()
        (path,) = judge.runs.glob("*/history.jsonl")

        async def has_begun(mode):
            return any(event.mode == mode for event in read_history(path))

        with judge.load_file.open("a", buffering=1) as told:
            told.write("begins kill\n")
            await until("the judge knows of the experiment", lambda: has_begun("kill"))
            cluster["n1"].kill()
            await until("the judge sees the outage", lambda: has_begun("not ready"))
            cluster["n1"].start()
            await cluster.wait_ready()
            told.write("ends kill\n")
        _, output = await judge.verdict()
    assert [fault.mode for fault in fold(read_history(path)).faults] == ["kill"]
    assert "longest pause in kill: n1 " in output


async def test_a_run_does_not_start_if_it_cannot_declare_its_topics(tmp_path, make_cluster):
    cluster = make_cluster(count=1)
    cluster["n1"].settings |= {"topic_defaults": "workQueue=true", "admin_address": f"127.0.0.1:{free_ports(1)[0]}"}
    cluster.start()
    await cluster.wait_ready()
    async with watching(tmp_path, "--nodes", f"n1={cluster['n1'].url}") as judge:
        code, output = await judge.verdict()
    assert (code, "void: the load could not start: the topic judged-" in output) == (1, True), output


async def test_a_topic_whose_every_deletion_failed_is_read_after_the_run_like_the_others(tmp_path, make_cluster):
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    with HistoryWriter(tmp_path / "history.jsonl") as writer:
        clients = Clients({"n1": cluster["n1"].url}, writer, seed=1)
        clients.open()
        try:
            for topic in (clients.topic, clients.volatile):
                assert (await clients.publish(clients.new_client(), 0, topic))[0] == "ok"
            await clients.record_stored(["n1"])
        finally:
            await clients.close()
    required = Requirements(acknowledged_min=2, faults_min=0)
    verdict = judge_history(read_history(tmp_path / "history.jsonl"), required)
    assert verdict.kind == "valid", "\n".join(verdict.describe())


async def test_every_shard_of_a_secured_cluster_is_found_loaded_and_judged(tmp_path, http):
    authority, pair, secrets = trustme.CA(), tmp_path / "node.pem", tmp_path / "secrets"
    secrets.mkdir()
    authority.cert_pem.write_to_path(secrets / "ca.crt")
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pair)
    (secrets / "token").write_text(f"{ADMIN}\nan-old-token-that-is-being-rotated\n")
    with sharded(tmp_path, http, admin_token=ADMIN, http_cert_file=pair, http_key_file=pair) as cluster:
        for name in ("shard-0", "shard-1"):
            cluster.make(name).start()
        address = f"127.0.0.1:{cluster.node().http_port}"
        async with Credentials.from_directory(secrets).session() as session:

            async def succeeds(method, url, **arguments):
                with suppress(UnavailableError):
                    return await call(session, method, url, **arguments)

            shard = {"name": "shard-1", "familyDots": 1}
            await until("shard-1 is added", lambda: succeeds("POST", f"https://{address}/v1/shards", json=shard))
            demands = ("--faults-min", "1", "--outage-seconds-min", "5")
            async with watching(tmp_path, "--service", address, "--credentials", secrets, *demands) as judge:
                await judge.wait_for_load()
                node = cluster.node("shard-1")
                node.kill()

                async def is_fault_recorded():
                    return b"fault begins" in next(judge.runs.glob("*/shard-0/history.jsonl")).read_bytes()

                await until("the judge sees the outage", is_fault_recorded)
                node.start()
                await until("shard-1 is back", lambda: succeeds("GET", f"https://127.0.0.1:{node.http_port}/readyz"))

                async def is_each_shard_loaded():
                    listing = await call(session, "GET", f"https://{address}/v1/shards")
                    return all(shard["status"] and shard["status"]["messages"] > 0 for shard in listing["shards"])

                await until("each shard stores messages", is_each_shard_loaded)
                code, output = await judge.verdict()
            left = await call(session, "GET", f"https://{address}/v1/topics?consistency=linearizable")

        (secrets / "token").unlink()
        async with watching(tmp_path / "refused", "--service", address, "--credentials", secrets) as refused:
            refusal = await refused.verdict()

    assert code == 0, output
    assert "valid: 2 shards" in output
    assert "judged" not in str(left)
    for name, other in (("shard-0", "shard-1"), ("shard-1", "shard-0")):
        events = read_history(next(judge.runs.glob(f"*/{name}/history.jsonl")))
        assert {event.node for event in events if event.e == "invoke"} == {"n1", f"{other}/n1", "service"}
    assert refusal[0] == 1
    assert "admin token" in refusal[1]


@pytest.mark.parametrize("words", [[], ["--nodes", "n1"], ["--nodes", "a=ftp://x"], ["--service", "http://"]])
def test_a_missing_or_malformed_address_is_a_usage_error(words, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    assert CliRunner().invoke(app, ["watch", *words]).exit_code == 2
