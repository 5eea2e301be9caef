"""The app's label, which would otherwise be `outbox` and could clash with a project's own app."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    name = "falconq_cluster.tasks.django.outbox"
    label = "falconq_outbox"
