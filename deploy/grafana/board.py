"""A board: rows of panels about one cluster, which the viewer chooses, as JSON that Grafana 11 reads."""

from collections.abc import Mapping
from dataclasses import dataclass

from grafana_foundation_sdk.builders import dashboard
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import DashboardLinkType, VariableOption, VariableRefresh

from deploy.grafana import runbook
from deploy.grafana.panels import SOURCE, Panel, built

TAG = "falconq"
ALL = VariableOption(selected=True, text="All", value="$__all")


@dataclass(frozen=True)
class Choice:
    """What a viewer can choose beside the cluster."""

    name: str
    title: str
    metric: str
    """Its label with the name of the choice has the values."""
    has_all: bool = True


@dataclass(frozen=True)
class Board:
    """One dashboard of Grafana."""

    name: str
    title: str
    rows: Mapping[str, list[Panel]]
    choices: tuple[Choice, ...] = ()


def as_json(board: Board) -> str:
    made = _with_variables(_empty(f"falconq-{board.name}", board.title))
    for choice in board.choices:
        made = made.with_variable(_variable(choice))
    number = 0
    for title, panels in board.rows.items():
        number += 1
        made = made.with_row(dashboard.Row(title).id(number))
        for panel in panels:
            number += 1
            made = made.with_panel(built(panel, number))
    return _encoded(made)


def runbook_as_json() -> str:
    return _encoded(runbook.built(_empty(runbook.UID, runbook.TITLE)))


def _encoded(board: dashboard.Dashboard) -> str:
    return JSONEncoder(sort_keys=True, indent=2).encode(board.build()) + "\n"


def _empty(uid: str, title: str) -> dashboard.Dashboard:
    """A board that leads to all others, for the same cluster and the same time."""
    others = dashboard.DashboardLink("Boards").type(DashboardLinkType.DASHBOARDS).tags([TAG])
    return (
        dashboard.Dashboard(title)
        .uid(uid)
        .tags([TAG])
        .refresh("10s")
        .time("now-1h", "now")
        .timezone("browser")
        .readonly()
        .link(others.include_vars(include_vars=True).keep_time(keep_time=True))
        .link(dashboard.DashboardLink("Alerts").type(DashboardLinkType.LINK).url("/alerting/list?search=FalconQ"))
    )


def _with_variables(board: dashboard.Dashboard) -> dashboard.Dashboard:
    return (
        board.with_variable(dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus"))
        .with_variable(
            dashboard.QueryVariable("job")
            .label("Cluster")
            .datasource(SOURCE)
            .query("label_values(falconq_raft_current_term, job)")
            .refresh(VariableRefresh.ON_DASHBOARD_LOAD)
        )
        .with_variable(
            # Outside of Kubernetes there is none, and "all" takes what has none.
            dashboard.QueryVariable("namespace")
            .label("Namespace")
            .datasource(SOURCE)
            .query('label_values(falconq_raft_current_term{job="$job"}, namespace)')
            .refresh(VariableRefresh.ON_DASHBOARD_LOAD)
            .include_all(include_all=True)
            .all_value(".*")
            .current(ALL)
        )
    )


def _variable(choice: Choice) -> dashboard.QueryVariable:
    values = f'label_values({choice.metric}{{job="$job",namespace=~"$namespace"}}, {choice.name})'
    variable = dashboard.QueryVariable(choice.name).label(choice.title).datasource(SOURCE).query(values)
    variable = variable.refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)
    if choice.has_all:
        variable = variable.multi(multi=True).include_all(include_all=True).all_value(".*").current(ALL)
    return variable
