"""The backend for Django's Tasks, and the app that has the command `falconq_worker`.

Each queue is a topic with the consumer `django`, and each enqueued task is a job whose outcome is kept. A `TaskResult`
is one lookup of that job. It also needs the job's message, of which a worker keeps a copy as the progress.
"""

from falconq_cluster.tasks.django.backend import Backend

__all__ = ("Backend",)
