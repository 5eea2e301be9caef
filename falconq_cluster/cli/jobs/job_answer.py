"""`falconq job answer` answers an open question of a flow."""

from typing import Annotated

import msgspec
import typer

from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.options import AsJson
from falconq_cluster.cli.shell.output import EXIT_REFUSED, EXIT_USAGE, stop
from falconq_cluster.cli.shell.responses import Outcome, show_outcome, with_outcome


@with_connection
def answer_job(
    topic: Topic,
    job_id: Annotated[str, typer.Argument(metavar="ID", help="Id of the question's job, such as 36.0.")],
    answer: Annotated[str, typer.Argument(metavar="ANSWER", help="Any JSON but null.")],
    *,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Answer an open question of a flow, which makes its job due.

    The first answer counts, unless its worker can't read it. 'falconq job list --status delayed' shows a topic's open
    questions, and 'falconq job show' those of a flow.

    Examples:
        falconq job answer reviews 36.0 '{"approved": true}'
    """
    from falconq_cluster.client.calls.jobs import answer_flow

    try:
        value = msgspec.json.decode(answer, type=msgspec.Raw)
    except ValueError as error:
        raise stop("""ANSWER must be JSON, such as true, '"yes"' or '{"approved": true}'""", EXIT_USAGE) from error
    with connection.client() as client:
        job = client.job(topic, job_id)
        if job.question is None:
            text = f"job {job_id} of topic {topic} is no question, or has been answered or has timed out"
            raise stop(f"{text}; its status is {job.status}", EXIT_REFUSED)
        if (first := job.first_job) is None or not first.topic:
            raise stop("the token needs a role for the topic of the flow's first job too", EXIT_REFUSED)
        call = answer_flow(first.topic, first.id, question_topic=topic, name=job.question, answer=value)
        _, unchanged = client.ask(with_outcome(call))
    outcome = Outcome({"topic": topic, "id": job_id}, unchanged)
    show_outcome(outcome, as_json=as_json, text=f"answered the question of job {job_id}")
