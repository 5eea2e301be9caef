"""Django's Tasks API, from Django 6 itself or else from the backport `django-tasks`."""

import django

from falconq_cluster.tasks.versions import require_supported

if django.VERSION >= (6, 0):
    from django.tasks import base, exceptions, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.exceptions import InvalidTask
    from django.utils.json import normalize_json
else:
    require_supported("django-tasks")
    try:
        from django_tasks import base, exceptions, signals, task_backends
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.exceptions import InvalidTaskError as InvalidTask
        from django_tasks.utils import normalize_json
    except ImportError as error:
        raise ImportError("before Django 6, tasks need the backport: pip install 'django-tasks>=0.12'") from error

__all__ = ("BaseTaskBackend", "InvalidTask", "base", "exceptions", "normalize_json", "signals", "task_backends")
