"""Panels: what a picture shows, how its numbers are read, and which alerts belong to it."""

from collections.abc import Mapping
from dataclasses import dataclass

from grafana_foundation_sdk.builders import dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.models.common import BigValueColorMode
from grafana_foundation_sdk.models.dashboard import DashboardLinkType, DataSourceRef, Threshold, ThresholdsMode

from deploy.grafana import runbook

SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")
JOB = 'job="$job",namespace=~"$namespace"'
PUBLISHES = ',method="POST",route=~".*/(publish|messages|messages:batch|sink|stream)"'
LARGEST = 20
"""Curves of topics or consumers in one picture: of 500, nobody could tell one from another."""


@dataclass(frozen=True)
class Panel:
    """One picture."""

    title: str
    expressions: Mapping[str, str]
    """Legend -> expression."""
    description: str
    """What is normal, and what it means if it isn't."""
    unit: str = "short"
    alerts: tuple[str, ...] = ()
    """Their entries in the runbook help when it looks bad, and are linked."""
    colours: tuple[tuple[float, str], ...] = ()
    """Shows the present value instead of a curve, in the colour of the last of these values that it reaches."""
    has_traces: bool = False
    """Points beside the curves lead to traces of single requests."""


def of(metric: str, more: str = "") -> str:
    """The metric of the chosen cluster."""
    return f"{metric}{{{JOB}{more}}}"


def rate(metric: str, by: str, more: str = "") -> str:
    return f"sum by ({by}) (rate({of(metric, more)}[$__rate_interval]))"


def total(metric: str, more: str = "") -> str:
    return f"sum(rate({of(metric, more)}[$__rate_interval]))"


def highest(metric: str, by: str, more: str = "") -> str:
    """What the leader alone shows, or all nodes alike."""
    return f"max by ({by}) ({of(metric, more)})"


def of_all_shards(metric: str) -> str:
    """Adds up a value that each shard's leader shows, or all of its nodes alike."""
    return f"sum({highest(metric, 'shard')})"


def largest(expression: str) -> str:
    return f"topk({LARGEST}, {expression})"


def quantile(share: float, metric: str, by: str = "", more: str = "") -> str:
    return f"histogram_quantile({share}, {rate(f'{metric}_bucket', f'{by}le', more)})"


def built(panel: Panel, number: int) -> stat.Panel | timeseries.Panel:
    """The panel for Grafana, with this id."""
    curves = timeseries.Panel().span(12).height(8).fill_opacity(10)
    made = _number(panel) if panel.colours else curves
    made = made.id(number).title(panel.title).description(panel.description).unit(panel.unit).datasource(SOURCE)
    made = made.links([_entry(alert) for alert in panel.alerts])
    for legend, expression in panel.expressions.items():
        target = prometheus.Dataquery().expr(expression).legend_format(legend).datasource(SOURCE)
        made = made.with_target(target.exemplar(exemplar=True) if panel.has_traces else target)
    return made


def _entry(alert: str) -> dashboard.DashboardLink:
    return dashboard.DashboardLink(f"What to do: {alert}").type(DashboardLinkType.LINK).url(runbook.entry(alert))


def _number(panel: Panel) -> stat.Panel:
    (_, lowest), *others = panel.colours
    steps = [Threshold(color=lowest), *(Threshold(value, colour) for value, colour in others)]
    thresholds = dashboard.ThresholdsConfig().mode(ThresholdsMode.ABSOLUTE).steps(steps)
    return stat.Panel().span(6).height(4).thresholds(thresholds).color_mode(BigValueColorMode.BACKGROUND)
