"""The runbook: a panel for each alert, which says what it means and what to do."""

import zlib
from functools import cache

import yaml
from grafana_foundation_sdk.builders import dashboard, text
from grafana_foundation_sdk.models.text import TextMode

from deploy.prometheus import copy_alerts

UID = "falconq-runbook"
TITLE = "FalconQ: runbook"


@cache
def rules() -> dict[str, str]:
    """Alert -> what the operator's guide says of it."""
    groups = yaml.safe_load(copy_alerts.source())["groups"]
    alerts = [rule for group in groups for rule in group["rules"] if "alert" in rule]
    return {rule["alert"]: copy_alerts.text_of(rule) for rule in alerts}


def panel_id(alert: str) -> int:
    """Derives the id from the name, so that a new alert changes no link to the others."""
    return zlib.crc32(alert.encode()) % 1_000_000 + 1


def entry(alert: str) -> str:
    """Where the panel of the alert is shown alone."""
    return f"/d/{UID}?viewPanel={panel_id(alert)}"


def panels() -> list[text.Panel]:
    return [
        text.Panel().id(panel_id(alert)).title(alert).span(12).height(7).mode(TextMode.MARKDOWN).content(what)
        for alert, what in rules().items()
    ]


def built(board: dashboard.Dashboard) -> dashboard.Dashboard:
    for panel in panels():
        board = board.with_panel(panel)
    return board
