"""What `falconq worker` promises beyond the contract: it ends the work of a job, whatever that does."""

import os
import secrets
import shutil
import signal
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

import falconq_cluster
from falconq_cluster.client import Client, NewMessage, Spread
from tests.clients.workers.harness import NO_RETRY, children_of
from tests.clients.workers.sites import AT_ONCE, new_site
from tests.cluster.support.probes import status
from tests.cluster.support.processes import free_ports
from tests.cluster.support.single import single_node
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import need_root

LIMIT_S = 2
HANGS = {
    "threads": ("socket", "lock", "expression", "pool", "process pool", "subprocess"),
    "tasks": ("socket", "to_thread", "expression", "pool", "process pool", "subprocess"),
}
SMALL = """
import os
from falconq_cluster.client import Client
worker = Client.from_env().worker(os.environ["TOPIC"], "c", wait_ms=200)
worker.handler(lambda job: None)
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with single_node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def site(node, tmp_path):
    with new_site(node.url, tmp_path) as made:
        yield made


# Time limits.


@pytest.mark.parametrize("kind", HANGS)
def test_handlers_that_hang_among_a_thousand_sound_jobs_harm_none_and_leave_nothing(site, kind):
    site.client.put_topic(site.topic, AT_ONCE | {"maxDeliveries": 2})
    messages = list(range(1_000))
    for number, hang in enumerate(HANGS[kind]):
        messages.insert(150 * number + 100, hang)
    site.client.publish_batch(site.topic, messages)
    process = site.start(kind, "--processes", "2", time_limit_s=LIMIT_S, stop_s=5)
    site.wait_until_settled(len(HANGS[kind]))
    site.stop(process)
    errors = site.errors()
    assert errors.keys() == set(HANGS[kind])
    assert all("time limit" in each for each in errors.values())
    assert "in_expression" in errors["expression"]
    assert {(message, count) for message, count, _ in site.starts() if message not in errors} == {
        (number, 1) for number in range(1_000)
    }


@pytest.mark.parametrize(
    ("kind", "hang"),
    [
        *(("threads", each) for each in ("lock", "own timeout", "heed")),
        *(("tasks", each) for each in ("to_thread", "own timeout", "submit", "anyio", "task")),
    ],
)
def test_a_key_keeps_its_order_when_a_job_outlasts_its_time_limit(site, kind, hang):
    site.client.put_topic(site.topic, AT_ONCE | {"maxDeliveries": 2})
    site.client.put_consumer(site.topic, "c", {"ordering": "key"})
    site.client.publish_batch(site.topic, [NewMessage(each, partition_key="order") for each in (1, hang, 2)])
    process = site.start(kind, time_limit_s=0.5)
    site.wait_until_settled(1)
    site.stop(process)
    assert [each[:2] for each in site.starts()] == [[1, 1], [hang, 1], [hang, 2], [2, 1]]


@pytest.mark.parametrize(
    ("hang", "sound"), [("hang with the lock", "use the lock"), ("process pool", "use process pool")]
)
def test_jobs_that_wait_for_the_lock_or_pool_of_a_hung_job_count_no_failure(site, hang, sound):
    site.client.publish(site.topic, hang)
    process = site.start("threads", time_limit_s=LIMIT_S, stop_s=3600)
    site.wait_for_starts(1)
    site.client.publish_batch(site.topic, [sound] * 5)
    site.wait_until_settled(1)
    site.stop(process)
    assert site.errors().keys() == {hang}


def test_a_pool_that_successful_jobs_have_filled_fails_no_job(site):
    site.client.publish_batch(site.topic, ["leave a thread"] * 2)
    process = site.start("tasks", time_limit_s=LIMIT_S)
    site.wait_until_settled()
    site.client.publish(site.topic, "use pool")
    site.wait_until_settled()
    site.stop(process)
    assert site.errors() == {}


def test_a_replacement_that_hangs_in_its_import_is_logged_and_not_live(site):
    (site.folder / "slow.py").write_text("from application import *\nif Path('starts').exists(): wait_for_gate()")
    site.client.publish(site.topic, 1)
    process = site.start("slow:threads", "--max-jobs", "1")
    site.wait_for_output("in wait_for_gate")
    assert status(site.port, "/livez") == 503
    (site.folder / "gate").touch()
    site.wait_for("it has recovered", lambda: status(site.port, "/livez") == 200)
    site.stop(process)


def test_a_replacement_starts_while_the_other_jobs_finish_and_the_hung_one_keeps_its_lease(site):
    other = f"{site.topic}-other"
    site.client.publish(other, "gate")
    process = site.start("both", time_limit_s=0.5, stop_s=3600, lease_ms=2_000)
    site.wait_for_starts(1)
    hung = site.client.publish(site.topic, "lock")
    site.wait_for_output("has started", 4)
    site.client.publish(site.topic, 1)
    site.wait_for_starts(3)
    wait_for("a lease is over", lambda: site.client.job(site.topic, hung.id).running_ms > 8_000)
    assert status(site.port, "/readyz") == 200
    (site.folder / "gate").touch()
    site.wait_until_settled(1)
    site.wait_until_settled(topic=other)
    site.stop(process)
    assert "time limit" in site.errors()["lock"]
    assert Counter(each[0] for each in site.starts()) == {"gate": 1, "lock": 1, 1: 1}


def test_a_replacement_that_needs_the_port_of_its_predecessor_waits_for_it(site):
    [port] = free_ports(1)
    text = f"from application import *\nMETRICS = socket.create_server(('127.0.0.1', {port}))"
    (site.folder / "serving.py").write_text(text)
    site.client.publish(f"{site.topic}-other", "gate")
    process = site.start("serving:both", time_limit_s=0.5, stop_s=3600)
    site.wait_for_starts(1)
    site.client.publish(site.topic, "lock")
    site.wait_for_output("could not start")
    (site.folder / "gate").touch()
    site.wait_for_output("has started", 4)
    site.wait_until_settled(1)
    site.stop(process)


def test_the_shared_memory_of_a_killed_job_is_freed(site):
    site.client.publish(site.topic, "share memory")
    process = site.start("threads", time_limit_s=1)
    site.wait_until_settled(1)
    site.stop(process)
    assert not Path("/dev/shm", site.read("memory").strip()).exists()


def test_options_may_be_any_kind_of_string_or_number(site):
    site.client.publish(site.topic, "expression")
    process = site.start("with_unusual_values")
    site.wait_until_settled(1)
    site.stop(process)


# A process that is silent.


def test_a_call_that_holds_the_interpreter_for_longer_than_a_lease_costs_no_job_its_lease(site):
    site.client.publish_batch(site.topic, ["gate", "hold", "gate"])
    process = site.start("threads", lease_ms=2_000, wait_ms=5_000)
    site.wait_for_starts(3)
    (site.folder / "gate").touch()
    wait_for("the probes notice", lambda: status(site.port, "/readyz") == status(site.port, "/livez") == 503)
    site.client.publish(site.topic, 1)  # The open pull leases it, and the child can't read the response.
    site.wait_until_settled()
    wait_for("the probes recover", lambda: status(site.port, "/readyz") == status(site.port, "/livez") == 200)
    site.stop(process)
    assert (site.errors(), Counter(each[0] for each in site.starts())) == ({}, {"gate": 2, "hold": 1, 1: 1})


def test_a_frozen_process_is_not_ready_and_a_stop_kills_it_and_counts_that_against_its_job(site):
    site.client.publish(site.topic, "expression")
    process = site.start("threads", time_limit_s=3600, stop_s=0.5)
    site.wait_for_starts(1)
    wait_for("the probe notices", lambda: status(site.port, "/readyz") == 503)
    assert status(site.port, "/livez") == 200  # Its time limit will end it.
    site.stop(process)
    assert "in_expression" in site.read("output")
    assert "frozen" in site.errors()["expression"]


def test_the_supervisor_settles_the_jobs_of_a_spread(site):
    spread = Spread(site.topic, 2)
    for topic in spread.topics:
        site.client.put_topic(topic, NO_RETRY)
        site.client.publish(topic, "lock")
    process = site.start("spread", time_limit_s=0.5)
    site.wait_for_starts(2)
    wait_for("both have failed", lambda: all(site.client.consumer(each, "c").last_errors for each in spread.topics))
    site.stop(process)


def test_the_supervisor_uses_the_token_that_a_function_has_given_its_child(site, tmp_path_factory):
    token = secrets.token_hex(32)
    (site.folder / "token").write_text(token)
    with (
        single_node(tmp_path_factory.mktemp("node"), token=token, admin_token=token) as node,
        Client(node.url, token=token) as site.client,
    ):
        site.url = node.url
        site.client.put_topic(site.topic, {"maxDeliveries": 1})
        site.client.put_consumer(site.topic, "c")
        site.client.publish(site.topic, "expression")
        process = site.start("with_token_function", time_limit_s=0.5)
        site.wait_until_settled(1)
        site.stop(process)
        assert "time limit" in site.errors()["expression"]
        assert token not in site.read("output")


# A process that dies or leaks.


def test_poisonous_jobs_among_a_thousand_sound_ones_become_dead_letters_whatever_they_end(site):
    poisons = ["crash", "kill all", "stop the service", "expression"]
    site.client.put_topic(site.topic, AT_ONCE | {"maxDeliveries": 20})
    messages = list(range(1_000))
    for number, poison in enumerate(poisons):
        messages.insert(200 * number + 100, poison)
    site.client.publish_batch(site.topic, messages)
    start = partial(site.start, "threads", lease_ms=3000, stop_s=3)
    start()

    def is_over():
        """Plays the part of a kubelet, which restarts a container that has ended or is not live."""
        if site.command.poll() is not None:
            start()
        elif status(site.port, "/livez") == 503 and site.starts()[-10:] and not stopped.count(site.command):
            stopped.append(site.command)
            site.command.terminate()
        seen = site.client.consumer(site.topic, "c")
        return not seen.lag_count + seen.in_flight + seen.returned

    stopped = []
    wait_for("each job has succeeded or is dead", is_over, timeout=3 * DEADLINE_SECONDS)
    letters = site.client.dead_letters(site.topic).dead_letters
    assert {each.message: each.reason.partition(":")[0] for each in letters} == dict.fromkeys(poisons, "maxCrashes")
    counts = Counter(message for message, _, _ in site.starts())
    assert counts.keys() == set(messages)
    assert max(counts[each] for each in poisons) <= 5


def test_a_job_that_crashes_its_process_is_found_among_the_jobs_of_several_workers(site):
    other = f"{site.topic}-other"
    site.client.put_topic(other, {"maxDeliveries": 1})
    for topic in (site.topic, other):
        site.client.publish(topic, "gate")
    process = site.start("both")
    site.wait_for_starts(2)
    site.client.publish(site.topic, "crash")
    site.wait_for_output("runs alone")
    (site.folder / "gate").touch()
    site.wait_until_settled(1)
    site.wait_until_settled(topic=other)
    site.stop(process)
    assert site.errors() == {"crash": "the worker's process was ended by SIGKILL, which often means a lack of memory"}
    assert site.client.topic(other).dead_letter_count == 0


def test_the_neighbours_of_a_crash_run_together_again_once_the_culprit_is_found(site):
    site.client.publish_batch(site.topic, [NewMessage("gate", priority="low")] * 2)
    process = site.start("threads", before=["sh", "-c", 'ulimit -c 0; exec "$0" "$@"'])
    site.wait_for_starts(2)
    site.client.publish(site.topic, "segfault", priority="high")
    site.wait_for("both run beside each other", lambda: site.errors() and len(site.starts()) == 6)
    (site.folder / "gate").touch()
    site.wait_until_settled(1)
    site.stop(process)
    assert "in string_at" in site.read("output")


def test_a_detached_subprocess_does_not_outlive_the_crash_of_its_job(site):
    site.client.put_topic(site.topic, AT_ONCE | {"maxDeliveries": 2})
    site.client.publish(site.topic, "detach and crash")
    process = site.start("threads")
    site.wait_until_settled(1)
    site.stop(process)


@pytest.mark.parametrize("end", ["stop", "replacement", "orphan"])
def test_an_orderly_end_spares_the_processes_of_jobs_that_have_succeeded(site, end):
    site.client.publish(site.topic, "leave work")
    process = site.start("threads", *["--max-jobs", "1"] * (end == "replacement"))
    site.wait_until_settled()
    site.wait_for_output("has started", 1 + (end == "replacement"))
    own = children_of(process.pid)
    process.send_signal(signal.SIGKILL if end == "orphan" else signal.SIGTERM)
    process.wait(DEADLINE_SECONDS)
    wait_for("its children have ended", lambda: set(own).isdisjoint(site.processes()))
    (site.folder / "gate").touch()
    wait_for("no process is left", lambda: not site.processes())
    assert site.read("left").split() == ["done"] * (1 if end == "replacement" else 2)  # One of them has detached.
    assert end == "orphan" or "leaves processes running" in site.read("output")


@pytest.mark.parametrize("option", [("--max-jobs", "1"), ("--reload",)], ids=["limit", "reload"])
def test_the_helper_processes_of_a_child_end_before_its_successor_starts(site, option):
    site.client.publish(site.topic, "start helpers")
    process = site.start("threads", *option)
    site.wait_until_settled()
    (site.folder / "changed.py").touch()
    site.wait_for_output("has started", 2)
    site.wait_for_output("that it has left were ended")
    assert set(map(int, site.read("helpers").split())).isdisjoint(site.processes())
    assert site.read("left") == "terminated\n"
    site.stop(process)


@pytest.mark.needs("setsid")
def test_ctrl_c_in_a_terminal_reaches_the_helper_processes_after_the_jobs(site):
    ours, theirs = os.openpty()
    for each in (ours, theirs):
        site.stack.callback(os.close, each)
    site.client.publish(site.topic, "start helpers")
    process = site.start("threads", before=["sh", "-c", f'exec setsid --ctty "$0" "$@" < {os.ttyname(theirs)}'])
    site.wait_until_settled()
    os.write(ours, b"\x03")
    assert process.wait(DEADLINE_SECONDS) == 0
    wait_for("no process is left", lambda: not site.processes())


def test_a_stop_does_not_say_that_a_cancelled_job_is_in_the_workers_own_code(site):
    job_id = site.client.publish(site.topic, "subprocess").id
    process = site.start("tasks", lease_ms=2000, stop_s=0)
    site.wait_for_starts(1)
    site.wait_for("its subprocess runs", lambda: children_of(site.starts()[0][2]))
    site.client.cancel_jobs(site.topic, "c", [job_id])
    site.wait_for_output("its handler is told")
    site.stop(process)
    assert "a subprocess that the handler has left running" in site.read("output")


def test_a_stop_that_interrupts_a_job_kills_its_processes_and_is_no_requested_cancellation(site):
    site.client.publish(site.topic, "detach and heed")
    process = site.start("threads", stop_s=0.1)
    site.wait_for_starts(1)
    site.stop(process)
    assert site.read("told") == "False\n"


@pytest.mark.parametrize("freezes", ["before", "afterwards"])
def test_nothing_outlives_a_supervisor_that_is_killed(site, freezes):
    site.client.publish(site.topic, "detach and freeze")
    process = site.start("threads", stop_s=3600)
    site.wait_for_starts(1)
    if freezes == "before":
        (site.folder / "gate").touch()
        site.wait_for("it has frozen", lambda: site.read("frozen"))
    process.kill()
    if freezes == "afterwards":
        wait_for("the child stops by itself", lambda: "is stopping" in site.read("output"))
        (site.folder / "gate").touch()
    wait_for("no process is left", lambda: not site.processes())


def test_a_process_whose_thread_keeps_it_alive_does_not_hold_up_its_replacement(site):
    (site.folder / "lingering.py").write_text(
        "from application import *\nthreading.Thread(target=wait_for_gate).start()"
    )
    site.client.publish_batch(site.topic, [1, 2])
    process = site.start("lingering:threads", "--max-jobs", "1")
    site.wait_until_settled()
    assert site.starts()[0][2] in site.processes()
    (site.folder / "gate").touch()
    site.stop(process)


def test_a_replacement_of_another_version_ends_the_command(site):
    package = shutil.copytree(Path(falconq_cluster.__file__).parent, site.folder / "falconq_cluster")
    process = site.start("threads", "--max-jobs", "1")
    site.wait_for_output("has started")
    (package / "__init__.py").write_text('__version__ = "99.0.0"')
    site.client.publish(site.topic, 1)
    site.wait_for_output("99.0.0")
    assert process.wait(DEADLINE_SECONDS) == 1


@pytest.mark.parametrize("kind", HANGS)
def test_a_process_is_replaced_after_so_many_jobs(site, kind):
    site.client.publish_batch(site.topic, list(range(7)))
    process = site.start(kind, "--max-jobs", "3")
    site.wait_until_settled()
    site.stop(process)
    assert list(Counter(each[2] for each in site.starts()).values()) == [3, 3, 1]
    assert site.errors() == {}


def test_forwards_that_wait_for_room_do_not_halt_the_replacement_of_processes(site):
    full = f"{site.topic}-full"
    site.client.publish_batch(full, [0] * 10)
    site.client.put_topic(full, {"retention": {"messages": 1}, "overflow": "reject"})
    (site.folder / "hasty.py").write_text(
        "from application import *\nfrom falconq_cluster.supervisor import host\nhost.STOP_S = 0.3"
    )
    site.client.publish_batch(site.topic, ["forward"] * 8 + list(range(10)))
    process = site.start("hasty:threads", "--max-jobs", "2", stop_s=3600)
    site.wait_for_starts(10)
    site.wait_for_output("releases the jobs")
    site.client.put_topic(full, {"retention": {"messages": 100}})
    site.wait_until_settled()
    site.stop(process)
    assert (site.errors(), site.client.topic(full).stored_count) == ({}, 18)


def test_a_process_that_uses_too_much_memory_is_replaced_and_its_jobs_may_outlast_a_stop(site):
    site.client.publish_batch(site.topic, ["gate", 1])
    process = site.start("threads", "--max-memory-mib", "100", stop_s=0)
    site.wait_for_starts(2)
    site.client.publish(site.topic, "leak")
    site.wait_for_output("another will replace it")
    site.wait_for("it is not ready", lambda: status(site.port, "/readyz") == 503)
    site.client.publish(site.topic, 2)
    (site.folder / "gate").touch()
    site.wait_until_settled()
    site.stop(process)
    assert list(Counter(each[2] for each in site.starts()).values()) == [3, 1]
    assert "Raise --max-memory-mib" not in site.read("output")


def test_a_memory_limit_below_the_size_of_a_new_process_is_warned_of_and_jobs_still_run(site):
    site.client.publish(site.topic, 1)
    site.start("threads", "--max-memory-mib", "1")
    site.wait_for_output("another will replace it")
    site.wait_until_settled()
    assert "Raise --max-memory-mib" in site.read("output")


# A child is an ordinary program.


def test_a_worker_with_a_process_pool_stops_by_itself(site):
    site.client.publish(site.topic, "use process pool")
    process = site.start("threads", "--processes", "2")
    site.wait_until_settled()
    site.stop(process)
    assert "killed" not in site.read("output")


def test_a_process_that_a_handler_forks_can_exit(site):
    site.client.publish(site.topic, "fork")
    process = site.start("threads", time_limit_s=10)
    site.wait_until_settled()
    site.stop(process)
    assert site.errors() == {}


def test_a_process_that_a_handler_forks_has_no_connection_and_can_be_terminated_in_a_native_call(site):
    site.client.publish(site.topic, "terminate a native call")
    process = site.start("threads")
    site.wait_until_settled()
    site.stop(process)
    assert (site.errors(), site.read("sockets")) == ({}, "0\n")


def test_a_handler_at_a_breakpoint_has_no_time_limit(site):
    os.mkfifo(site.folder / "commands")
    commands = os.open(site.folder / "commands", os.O_RDWR)
    site.stack.callback(os.close, commands)
    site.client.publish(site.topic, "breakpoint")
    process = site.start("threads", time_limit_s=5)
    site.wait_for_output("is in the debugger")
    os.write(commands, b"continue\n")
    site.wait_until_settled()
    site.stop(process)
    assert site.errors() == {}


@pytest.mark.parametrize(
    ("kind", "prefix"),
    [("threads", ""), ("tasks", "async "), ("tasks", "from contextlib import *\n@asynccontextmanager\nasync ")],
)
def test_a_function_that_yields_its_worker_goes_on_after_the_last_job(site, kind, prefix):
    text = f"from application import *\n{prefix}def make():\n    yield {kind}()\n"
    text += "    note('closed', len(open('starts').readlines()))"
    (site.folder / "closing.py").write_text(text)
    site.client.publish(site.topic, 1)
    process = site.start("closing:make")
    site.wait_until_settled()
    site.stop(process)
    assert site.read("closed") == "1\n"


def test_the_log_level_holds_although_a_module_logs_while_it_is_imported(site):
    (site.folder / "logged.py").write_text("from application import *\nlogging.warning('imported')")
    site.client.publish(site.topic, "log")
    process = site.start("logged:threads")
    site.wait_until_settled()
    site.stop(process)
    assert "an order was shipped" in site.read("output")


def test_a_crash_loses_no_line_that_earlier_jobs_have_printed(site):
    site.client.publish_batch(site.topic, ["print a line", "crash"])
    site.start("threads", before=["env", "-u", "PYTHONUNBUFFERED"], concurrency=1, lease_ahead=False)
    site.wait_until_settled(1)
    assert "printed" in site.read("output")


def test_a_child_is_replaced_although_its_output_is_closed(site):
    closing = "import os, sys; os.dup2(os.pipe()[1], 1); os.execv(sys.argv[1], sys.argv[1:])"
    site.client.publish_batch(site.topic, ["print", 1])
    before = ["env", "-u", "PYTHONUNBUFFERED", sys.executable, "-c", closing]
    process = site.start("threads", "--max-jobs", "1", before=before)
    site.wait_until_settled()
    site.stop(process)


def test_a_log_that_nobody_reads_does_not_keep_the_supervisor_from_a_kill(site):
    os.mkfifo(site.folder / "log")
    site.client.publish(site.topic, "fill the log")
    site.start("threads", before=["sh", "-c", 'exec "$0" "$@" 2<> log'], time_limit_s=0.1)
    site.wait_until_settled(1)
    assert "time limit" in site.errors()["fill the log"]
    assert site.starts()[0][2] not in site.processes()


def test_the_supervisor_logs_an_extension_that_raises_and_tries_again(site):
    broken = (
        "import sys; from falconq_cluster.supervisor import command, stand_in; "
        "stand_in.StandIn.extend = lambda *_: 1 / 0; sys.exit(command.main(sys.argv[5:]))"
    )
    site.client.publish(site.topic, "lock")
    site.start("threads", before=[sys.executable, "-c", broken], lease_ms=2000)
    site.wait_for_starts(1)
    os.kill(site.starts()[0][2], signal.SIGSTOP)
    site.wait_for_output("ZeroDivisionError", 2)


def test_a_handler_that_signals_its_own_process_stops_the_command_which_says_why(site):
    site.client.publish(site.topic, "terminate")
    assert site.start("threads").wait(DEADLINE_SECONDS) == 0
    assert "was stopped by a signal" in site.read("output")


def test_the_output_of_a_child_is_unbuffered_if_that_of_the_command_is(site):
    site.client.publish(site.topic, "print")
    with_option = ["env", "-u", "PYTHONUNBUFFERED", "sh", "-c", 'exec "$0" -u "$@"']
    site.start("threads", before=with_option)
    site.wait_for_output("printed")


def test_a_hangup_stops_the_command_after_its_jobs_and_other_signals_do_nothing(site):
    site.client.publish(site.topic, "gate")
    process = site.start("threads", before=["env", "--default-signal=HUP"])
    site.wait_for_starts(1)
    for each in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
        process.send_signal(each)
    site.wait_for_output("is stopping")
    (site.folder / "gate").touch()
    assert process.wait(DEADLINE_SECONDS) == 0
    site.wait_until_settled()


def test_ctrl_z_suspends_the_children_too(site):
    as_job = "import os, signal, sys; os.setpgid(0, 0); signal.signal(signal.SIGTSTP, signal.SIG_DFL); "
    site.client.publish(site.topic, 1)
    process = site.start("threads", before=[sys.executable, "-c", as_job + "os.execv(sys.argv[1], sys.argv[1:])"])
    site.wait_for_starts(1)
    process.send_signal(signal.SIGTSTP)
    states = [Path(f"/proc/{each}/status") for each in (process.pid, site.starts()[0][2])]
    site.wait_for("both are stopped", lambda: all("T (stopped)" in each.read_text() for each in states))
    process.send_signal(signal.SIGCONT)
    site.client.publish(site.topic, 2)
    site.wait_until_settled()
    site.stop(process)


def test_the_signals_that_an_application_handles_reach_each_of_its_processes(site):
    names = ("SIGHUP", "SIGUSR1", "SIGUSR2")
    handlers = [f"signal.signal(signal.{each}, lambda *_: note('signals', '{each}'))" for each in names]
    (site.folder / "handling.py").write_text("\n".join(["from application import *", *handlers]))
    process = site.start("handling:threads", "--processes", "2", before=["env", "--default-signal=HUP"])
    site.wait_for("it is ready", lambda: site.read("output") and status(site.port, "/readyz") == 200)
    for each in names:
        process.send_signal(getattr(signal, each))
    site.wait_for("all have arrived", lambda: Counter(site.read("signals").split()) == dict.fromkeys(names, 2))
    site.client.publish(site.topic, 1)
    site.wait_until_settled()
    site.stop(process)


@pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="This build of Python needs /dev/shm.")
@pytest.mark.needs("unshare", "mount")
def test_the_command_works_while_an_application_has_filled_dev_shm(site):
    need_root()
    site.client.publish(site.topic, 1)
    script = 'mount -t tmpfs -o size=4k full /dev/shm && echo > /dev/shm/file && exec "$0" "$@"'
    (site.folder / "small.py").write_text(SMALL)
    process = site.start("small:worker", before=["unshare", "--mount", "sh", "-c", script])
    site.wait_until_settled()
    site.stop(process)


@pytest.mark.needs("setsid")
def test_a_signal_to_the_group_of_the_command_does_not_reach_the_subprocess_of_a_job(site):
    site.client.publish(site.topic, "converter")
    process = site.start("threads", before=["setsid"])
    site.wait_for_starts(1)
    os.killpg(process.pid, signal.SIGTERM)
    site.wait_for_output("is stopping")
    (site.folder / "gate").touch()
    assert process.wait(DEADLINE_SECONDS) == 0
    site.wait_until_settled()
    assert site.errors() == {}


@pytest.mark.needs("unshare")
def test_as_process_1_it_reaps_orphans(site):
    need_root()
    site.client.publish_batch(site.topic, ["orphan"] * 20)
    process = site.start("threads", before=["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"])
    site.wait_until_settled()
    [first] = children_of(process.pid)
    wait_for("only the child is left", lambda: len(children_of(first)) == 1)
    os.kill(first, signal.SIGTERM)
    assert process.wait(DEADLINE_SECONDS) == 0


def test_a_module_may_begin_with_the_patches_of_gevent(site):
    (site.folder / "green.py").write_text("from gevent import monkey; monkey.patch_all()\nfrom application import *")
    site.client.publish_batch(site.topic, [1, 2, "socket"])
    process = site.start("green:threads", time_limit_s=LIMIT_S)
    site.wait_until_settled(1)
    site.wait_for_output("has started", 2)
    site.stop(process)
    assert site.errors().keys() == {"socket"}
    assert "killed" not in site.read("output")


def test_a_module_beside_the_application_replaces_none_that_the_client_needs(site):
    folder = site.folder / "app"
    folder.mkdir()
    for name in ("queue", "email", "aiohttp"):
        (folder / f"{name}.py").write_text("")
    (folder / "mailbox.py").write_text(SMALL)  # The standard library has one too, which the client does not use.
    site.client.publish(site.topic, 1)
    process = site.start("mailbox:worker", "--app-dir", "app")
    site.wait_until_settled()
    site.stop(process)


WITH_FACTORIES = """
from contextvars import ContextVar
from application import *
FIRST, SECOND = ContextVar("first", default=None), ContextVar("second", default=None)

def plain():
    async def handle(job):
        note("seen", (FIRST.get(), SECOND.get()))
    FIRST.set(1)
    return worker_of(AsyncClient.from_env(), handle)

async def awaited():
    SECOND.set(2)
    return worker_of(AsyncClient.from_env(), handle_async, os.environ["TOPIC"] + "-other")
"""


def test_async_handlers_see_the_context_variables_that_the_factories_have_set(site):
    (site.folder / "factories.py").write_text(WITH_FACTORIES)
    site.client.publish(site.topic, 1)
    process = site.start("factories:plain", "factories:awaited")
    site.wait_until_settled()
    site.stop(process)
    assert site.read("seen") == "(1, 2)\n"


LOGGING = {
    "dictConfig": "logging.config.dictConfig({'version': 1})",
    "dictConfig with a root": "logging.config.dictConfig({'version': 1, 'root': {'handlers': ['h']}, 'handlers': "
    "{'h': {'class': 'logging.StreamHandler'}}})",
    "a line at the import": "logging.warning('imported')",
    "a handler below the root": "logging.getLogger('falconq').addHandler(logging.StreamHandler())",
    "a null handler": "logging.getLogger().addHandler(logging.NullHandler())",
}


@pytest.mark.parametrize("line", LOGGING.values(), ids=LOGGING)
def test_the_workers_lines_appear_once_however_the_application_sets_up_logging(site, line):
    (site.folder / "logged.py").write_text(f"import logging.config\nfrom application import *\n{line}")
    site.client.publish(site.topic, "no such action")
    process = site.start("logged:threads")
    site.wait_until_settled(1)
    site.stop(process)
    assert [site.read("output").count(each) for each in ("has started", "failed for message")] == [1, 1]


@pytest.mark.parametrize("how", ["disabled = True", "setLevel('CRITICAL')"])
def test_an_application_can_turn_the_workers_lines_off_by_name(site, how):
    text = f"import logging\nfrom application import *\nlogging.getLogger('falconq.client').{how}"
    (site.folder / "quiet.py").write_text(text)
    site.client.publish(site.topic, "no such action")
    process = site.start("quiet:threads")
    site.wait_until_settled(1)
    site.stop(process)
    assert site.read("output") == ""
