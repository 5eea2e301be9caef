"""A Django project's `manage.py`, with a task that has two tries. `send NAME...` enqueues tasks."""

import os
import sys

import django
from django.conf import settings
from django.core.management import execute_from_command_line
from django.tasks import task
from django.utils.module_loading import import_string

from tests.clients.endings.ways import end

if not settings.configured:
    OPTIONS = {"max_attempts": 2, "topic_prefix": os.environ["TOPIC"].removesuffix("default")}
    settings.configure(
        INSTALLED_APPS=["falconq_cluster.tasks.django"],
        TASKS={"default": {"BACKEND": "falconq_cluster.tasks.django.Backend", "OPTIONS": OPTIONS}},
    )
    django.setup()


@task(takes_context=True)
def ends(context, name):
    return end(name, context.attempt)


if __name__ == "__main__":
    if sys.argv[1] == "send":
        imported = import_string(f"{__spec__.name}.ends")  # A task of `__main__` could not be found by its name.
        for name in sys.argv[2:]:
            print(imported.enqueue(name).id)
    else:
        execute_from_command_line()
