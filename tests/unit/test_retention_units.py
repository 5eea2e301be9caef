"""An age limit that looks like a size gets a warning, wherever it is written."""

import json

import pytest

from falconq_cluster.declarations.own_defaults import defaults_of_config
from falconq_cluster.declarations.topic_file import read_topic_file
from falconq_cluster.declarations.values import settings_of_arguments


@pytest.mark.parametrize(
    ("retention", "is_work_queue", "is_doubtful"),
    [
        ("256m", True, True),
        ("acked,4m", True, True),
        ("256m", False, True),
        ("30m", False, False),
        ("256MiB", True, False),
        ("4h", True, False),
    ],
)
def test_minutes_that_look_like_megabytes_get_a_warning(retention, is_work_queue, is_doubtful):
    settings, warnings = {"retention": retention, **({"workQueue": "true"} if is_work_queue else {})}, []
    settings_of_arguments([f"{name}={value}" for name, value in settings.items()], warnings.append)
    read_topic_file(json.dumps({"topics": {"jobs": settings}}), "topics.yaml", warnings.append)
    defaults_of_config(
        "".join(f'topic_defaults.{name} = "{value}"\n' for name, value in settings.items()), warnings.append
    )
    assert ["MiB if you mean a size" in each for each in warnings] == [True] * 3 * is_doubtful
