"""Makes late acknowledgement the default, so that the task of a killed worker runs again.

Celery copies its settings into each task's class when it *binds* the task, which happens before it loads a transport.
So this module changes Celery's defaults, and then copies them again into the tasks that have no value of their own.
"""

from typing import Any

from celery import Task
from celery.app.annotations import resolve_all

ATTRIBUTES = ("acks_late", "reject_on_worker_lost")
DEFAULTS = ("task_acks_late", "task_reject_on_worker_lost", "CELERY_ACKS_LATE", "CELERY_REJECT_ON_WORKER_LOST")
"""An application that uses the old names of settings has its defaults under those."""


def acknowledge_late(app: Any) -> None:
    """Turns both attributes on in every task, except where the application or the task has set them."""
    defaults = app.conf.maps[-1]
    defaults.update({name: True for name in DEFAULTS if name in defaults})
    for task in app.tasks.values():
        for name in ATTRIBUTES:
            if not getattr(task, name) and not _has_own(task, name):
                setattr(type(task), name, app.conf[f"task_{name}"])


def is_acknowledged_late(app: Any, task: Any | None) -> bool:
    """Returns what a worker will do with the task. For None, that is what it does with a task without options."""
    acknowledge_late(app)
    return bool(app.conf.task_acks_late if task is None else task.acks_late)


def _has_own(task: Any, name: str) -> bool:
    """Whether the task's options, its classes or an annotation set the attribute."""
    if name in vars(task) or any(name in each for each in resolve_all(task.app.annotations, task)):
        return True
    for kind in type(task).__mro__:
        names = list(vars(kind))
        if name in names and kind is not Task:
            # Binding adds `__bound__` to the class first, and then the attributes that it copies from the settings.
            return "__bound__" not in names or names.index(name) < names.index("__bound__")
    return False
