"""The verdict that a pipeline's accepted work gets done, on histories that are made by hand."""

from typing import Any

import pytest

from tests.unit.chaos.histories import Made


class Pipeline(Made):
    """A history in which the topic `t` has reached its limit. A job's name begins with the value of its publish."""

    def __init__(self) -> None:
        super().__init__()
        self.add("info", "limit", detail="topic_full").add("info", "limit reached", detail="topic_full")

    def accept(self, name: str = "1", status: str = "succeeded", **fields: Any) -> Pipeline:
        self.publish(int(name), int(name))
        return self.plan(name, status, **fields)

    def plan(self, name: str, status: str = "succeeded", f: str = "job", tries: int = 1, **fields: Any) -> Pipeline:
        v = int(name.partition(".")[0])
        return self.add("info", f, job=name, v=v, mode=status, attempt=tries, **{"topic": "t"} | fields)

    def run(self, name: str = "1", worker: str = "a", tries: int = 1, ends: bool = True) -> Pipeline:
        self.add("info", "run begins", job=name, node=worker, attempt=tries)
        return self.add("info", "run ends", job=name, node=worker) if ends else self

    def kill(self, worker: str, topic: str = "t") -> Pipeline:
        return self.add("info", "worker killed", node=worker, topic=topic)

    def outcome(self, name: str, status: str, **fields: Any) -> Pipeline:
        return self.add("info", "outcome", job=name, mode=status, **fields)

    def end(self) -> Pipeline:
        self.add("info", "pipeline drained").accept("99").run("99", "z")
        return self.add("info", "audited")

    def reasons(self, **required: int) -> tuple[str, ...]:
        verdict = self.verdict(**{"jobs_min": 0} | required)
        assert verdict.kind == ("void" if verdict.reasons else "valid"), verdict.counts
        return verdict.reasons


def test_a_pipeline_whose_jobs_end_as_planned_is_valid():
    made = Pipeline().accept("1").plan("1.0", result="1.0", parents=["1"]).accept("2", "dead", tries=2)
    made.accept("3", "failed").plan("3.errback", f="task", parents=["3"])
    made.accept("4").plan("4.errback", "unsent", f="task", parents=["4"]).refuse(5)
    made.run("1").run("1.0").run("2").run("2", tries=2).run("3").run("3.errback").run("4")
    made.outcome("1.0", "succeeded", attempt=1, result="1.0").outcome("2", "dead", attempt=2).outcome("3", "failed")
    assert made.outcome("4.errback", "unknown").end().reasons(jobs_min=7) == ()


@pytest.mark.parametrize("status", ["delayed", "waiting", "running", "retrying"])
def test_a_job_that_is_still_stored_is_unfinished_and_its_steps_are_not_blamed(status):
    made = Pipeline().accept().plan("1.0", parents=["1"]).run().outcome("1", status)
    assert made.add("info", "audited").verdict().counts == {"job_unfinished": 1}


@pytest.mark.parametrize("status", ["dead", "failed"])
def test_a_sound_job_may_not_fail_even_if_its_worker_has_died(status):
    made = Pipeline().accept().run(ends=False).kill("a").outcome("1", status)
    assert made.end().codes() == {"sound_job_failed"}


def test_an_accepted_job_or_a_step_that_never_ran_has_vanished():
    assert Pipeline().accept().end().codes() == {"job_vanished"}
    assert Pipeline().accept().outcome("1", "succeeded").end().codes() == {"job_vanished"}
    assert Pipeline().accept().run(ends=False).kill("a").end().codes() == {"job_vanished"}
    made = Pipeline().accept().plan("1.0", parents=["1"]).plan("1.0.0", parents=["1.0"]).run()
    assert made.end().verdict().counts == {"job_vanished": 1}


def test_a_job_that_was_meant_to_fail_must_be_a_dead_letter():
    assert Pipeline().accept("1", "dead").run().end().codes() == {"dead_letter_vanished"}
    assert Pipeline().accept("1", "dead").run().outcome("1", "unknown").end().codes() == {"dead_letter_vanished"}


def test_a_job_that_is_meant_to_fail_runs_no_more_often_than_planned():
    made = Pipeline().accept("1", "dead", tries=2).run().run(tries=2).run(tries=3).outcome("1", "dead")
    assert made.end().codes() == {"job_repeated"}


def test_a_kept_job_has_the_planned_status_and_result():
    def codes(status: str, **fields: Any) -> set[str]:
        return Pipeline().accept(result="one").run().outcome("1", status, **fields).end().codes()

    assert codes("succeeded", result="one") == set()
    assert codes("succeeded", result="two") == {"wrong_outcome"}
    assert codes("unknown") == codes("STARTED") == codes("dropped") == {"wrong_outcome"}
    assert codes("succeeded", detail="no room") == {"result_lost"}
    assert Pipeline().accept("1", "failed").run().outcome("1", "succeeded").end().codes() == {"wrong_outcome"}


@pytest.mark.parametrize(("error", "expected"), [("no room", set()), ("", {"result_lost"})])
def test_a_limit_in_bytes_excuses_a_missing_result_only_if_the_cluster_says_why(error, expected):
    made = Pipeline().add("info", "results may be omitted").accept(result="one").run()
    assert made.outcome("1", "succeeded", detail=error).end().codes() == expected


def test_the_errback_of_a_sound_task_is_never_called():
    made = Pipeline().accept().plan("1.errback", "unsent", f="task", parents=["1"]).run().run("1.errback")
    assert made.end().codes() == {"errback_called"}


def test_a_failure_is_found_in_a_run_or_in_the_outcome():
    assert Pipeline().accept().run(tries=2).end().codes() == {"failure_counted"}
    assert Pipeline().accept().run().outcome("1", "succeeded", attempt=2).end().codes() == {"failure_counted"}


def test_a_repeat_is_an_anomaly_even_if_no_failure_was_counted():
    assert Pipeline().accept().run().run().end().codes() == {"job_repeated"}


@pytest.mark.parametrize("ends", [False, True])
def test_the_death_of_its_own_worker_excuses_one_repeat(ends):
    def made() -> Pipeline:
        return Pipeline().accept().run(ends=ends).kill("a").run(worker="b", tries=2)

    assert made().end().reasons(kills_min=1) == ()
    assert made().run(worker="b", tries=3).end().codes() == {"job_repeated", "failure_counted"}


def test_the_death_of_another_worker_excuses_no_repeat():
    assert Pipeline().accept().run().kill("b").run(worker="c").end().codes() == {"job_repeated"}
    made = Pipeline().accept().run().kill("b", "other").run(tries=2)
    assert made.end().codes() == {"job_repeated", "failure_counted"}


def test_a_death_after_the_repeat_excuses_nothing():
    made = Pipeline().accept().run().run(worker="b", tries=2).kill("a")
    assert made.end().codes() == {"job_repeated", "failure_counted"}


def test_a_job_that_a_dead_worker_may_have_leased_ahead_may_count_that_failure():
    assert Pipeline().accept().kill("a").run(worker="b", tries=2).end().codes() == set()
    assert Pipeline().accept().kill("a").run(worker="b", tries=3).end().codes() == {"failure_counted"}
    assert Pipeline().kill("a").accept().run(worker="b", tries=2).end().codes() == {"failure_counted"}


@pytest.mark.parametrize(("f", "expected"), [("task", set()), ("job", {"job_repeated"})])
def test_a_repeated_celery_task_may_send_its_step_again_but_a_forward_may_not(f, expected):
    made = Pipeline().accept().plan("1.0", f=f, parents=["1"]).run().kill("a").run(worker="b", tries=2)
    assert made.run("1.0", "b").run("1.0", "b").end().codes() == expected


def test_a_step_of_a_celery_task_that_ran_once_runs_once():
    made = Pipeline().accept().plan("1.0", f="task", parents=["1"]).run().kill("a").run("1.0", "b").run("1.0", "b")
    assert made.end().codes() == {"job_repeated"}


def test_a_worker_that_exits_by_itself_is_an_anomaly():
    made = Pipeline().accept().run().add("info", "worker exited", node="a", topic="t").run(worker="b", tries=2)
    assert made.end().codes() == {"worker_exited"}


def test_the_job_of_a_refused_publish_may_not_exist():
    assert Pipeline().refuse(1).run().end().codes() == {"job_not_accepted"}
    assert Pipeline().refuse(1).outcome("1", "waiting").end().codes() == {"job_not_accepted"}


def test_a_publish_with_an_unknown_outcome_is_done_wholly_or_not_at_all():
    def made() -> Pipeline:
        return Pipeline().publish(1, None).plan("1").plan("1.0", parents=["1"])

    assert made().end().codes() == set()
    assert made().run().run("1.0").end().codes() == set()
    assert made().run().end().codes() == {"job_vanished"}
    assert made().outcome("1", "waiting").end().codes() == {"job_unfinished"}


def test_room_must_return_after_the_pipeline_has_drained():
    made = Pipeline().accept().run().add("info", "pipeline drained").refuse(2).refuse(3).add("info", "audited")
    assert made.codes() == {"no_room"}
    assert made.accept("4").run("4").reasons() == ()


def test_the_verdict_shows_the_operations_that_prove_an_anomaly():
    made = Pipeline().accept().run().kill("b").run(worker="c").outcome("1", "succeeded", attempt=1).end()
    (anomaly,) = made.verdict().anomalies
    expected = ("publishes 1", "a runs job 1", "b dies", "c runs job 1", "job 1 is succeeded")
    assert all(part in line for part, line in zip(expected, anomaly.history, strict=True))


def test_a_run_is_void_if_a_limit_was_never_reached_or_too_little_happened():
    def made() -> Pipeline:
        return Pipeline().accept().run()

    assert made().add("info", "limit", detail="inFlight").end().reasons() == ("the limit inFlight was never reached",)
    assert made().end().reasons(jobs_min=3) == ("2 jobs ran, fewer than 3",)
    assert made().end().reasons(kills_min=1) == ("0 workers were killed, fewer than 1",)
    assert "no job of u ran" in made().publish(2, None).plan("2", topic="u").end().reasons()
    assert made().reasons() == (
        "the jobs' outcomes were not read after the run",
        "no publish to t was tried after the pipeline had drained",
    )


def test_a_fault_counts_only_if_a_job_was_waiting():
    def with_fault(made: Pipeline) -> Pipeline:
        return made.add("info", "fault begins", detail="one", mode="kill").add("info", "fault ends", detail="one")

    assert with_fault(Pipeline().accept()).run().end().reasons(faults_min=1) == ()
    assert with_fault(Pipeline().accept().run()).end().reasons() == ("no job was waiting during faults of class kill",)


@pytest.mark.parametrize(
    ("start_count", "status", "codes"),
    [(5, "dead", set()), (6, "dead", {"poison_repeated"}), (5, "retrying", {"dead_letter_vanished"})],
)
def test_a_job_that_ends_its_workers_must_be_a_dead_letter_after_five_starts(start_count, status, codes):
    made = Pipeline().accept("1", "poison")
    for number in range(start_count):
        made.run("1", f"w{number}", ends=False).kill(f"w{number}")
    assert made.outcome("1", status).end().codes() == codes
