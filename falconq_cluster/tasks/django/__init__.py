"""The backend for Django's Tasks, and the app that has the command `falconq_worker`.

Each queue is a topic with the consumer `django`, and each enqueued task is a job whose outcome is kept. A `TaskResult`
is one lookup of that job, which also needs its message. So these topics keep messages by age.
"""

from falconq_cluster.tasks.django.backend import Backend

__all__ = ("Backend",)
