"""The app's label, which would otherwise be `django`."""

from django.apps import AppConfig


class FalconQConfig(AppConfig):
    name = "falconq_cluster.tasks.django"
    label = "falconq_tasks"
