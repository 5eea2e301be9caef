"""Gives each run of a scheduled task what `celery beat` would give it when it sends the task.

A schedule stores one message for all runs. That message has no task id, and stores `eta` and `expires` as durations
instead of timestamps. A worker derives the id and the timestamps from each run's message, so a redelivery keeps them.
"""

from contextlib import suppress
from datetime import datetime, timedelta
from uuid import NAMESPACE_URL, uuid5

from falconq_cluster.client import Message

SCHEDULE_OPTION = "falconq_schedule"
"""The option of `apply_async` with a function, which the channel calls in place of `Client.publish`."""
DURATION_HEADERS = {"eta": "celery-countdown-ms", "expires": "celery-expires-ms"}
"""For `eta` and `expires`, the message header that holds the offset from the run's timestamp in milliseconds."""


def headers_of_run(message: Message, queue: str) -> dict[str, str]:
    """Returns the task headers for a message that was published without a task id."""
    task_id = str(uuid5(NAMESPACE_URL, f"falconq:{queue}/{message.id}/{message.header('falconq-scheduled-at', '')}"))
    headers = {"id": task_id, "root_id": task_id}
    for name, header in DURATION_HEADERS.items():
        if (text := message.header(header)) is not None:
            with suppress(ValueError, OverflowError):  # Any HTTP client can publish.
                after = timedelta(milliseconds=int(text))
                headers[name] = (datetime.fromisoformat(message.timestamp) + after).isoformat()
    return headers
