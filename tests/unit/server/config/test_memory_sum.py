"""The default memory budgets fit the Kubernetes manifest's limit, and docs/reference/operations.md adds them up."""

import inspect
import re
from annotationlib import Format
from pathlib import Path

import yaml

from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.config.tuning import MIB
from falconq_cluster.server.storage.leveldb import LevelStore

ROOT = Path(__file__).parents[4]
PROGRAM_BYTES, HELD_BYTES, CONNECTION_BYTES = 80 * MIB, 500, 10 * 1024
"""These sizes are measured on a real process."""


def budgets_mib():
    settings = Settings.model_construct()
    signature = inspect.signature(LevelStore.open, annotation_format=Format.STRING)
    write_buffer_bytes = signature.parameters["write_buffer_bytes"].default
    budgets = (
        PROGRAM_BYTES,
        2 * write_buffer_bytes,  # LevelDB fills one while it writes the other.
        settings.journal_cache_bytes,
        settings.waiting_bytes_max + settings.outstanding_bytes_max,
        settings.outbound_bytes_max + 2 * settings.frame_bytes_max,
        HELD_BYTES * (settings.held_max + settings.attempts_max),
        CONNECTION_BYTES * settings.connections_max,
        settings.request_buffer_bytes_max * 9 // 8,
        settings.unread_bytes_max * 9 // 8,
    )
    return [-(-size // MIB) for size in budgets]


def test_the_default_budgets_fit_the_memory_limit_of_the_manifest():
    limit = yaml.safe_load((ROOT / "k8s/chart/values.yaml").read_text())["resources"]["limits"]["memory"]
    assert sum(budgets_mib()) <= int(limit[:-2]) * {"Mi": 1, "Gi": 1024}[limit[-2:]]


def test_the_manual_has_each_default_budget_and_their_sum():
    documented = re.findall(r"\| (\d+) \|$", (ROOT / "docs/reference/operations.md").read_text(), re.MULTILINE)
    assert list(map(int, documented)) == [*budgets_mib(), sum(budgets_mib())]
