"""The app, whose label would otherwise be `django`, and its system check."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core import checks

BACKENDS = ("falconq_cluster.tasks.django.Backend", "falconq_cluster.tasks.django.backend.Backend")


class FalconQConfig(AppConfig):
    name = "falconq_cluster.tasks.django"
    label = "falconq_tasks"

    def ready(self) -> None:
        checks.register(check_commit_option)


def check_commit_option(**_: Any) -> list[Any]:
    """Warns of each backend that has not chosen whether its tasks wait for the commit."""
    return [
        checks.Warning(
            f"The tasks of TASKS[{alias!r}] don't wait for their transaction, so they may read old rows.",
            hint="Set 'enqueue_on_commit' in its OPTIONS to True, or to False if that is what you want.",
            id="falconq_tasks.W001",
        )
        for alias, given in getattr(settings, "TASKS", {}).items()
        if given.get("BACKEND") in BACKENDS and given.get("OPTIONS", {}).get("enqueue_on_commit") is None
    ]
