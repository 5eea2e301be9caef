"""Writes all boards as Grafana reads them, into the Helm chart: python -m deploy.grafana."""

from pathlib import Path

from deploy.grafana.board import as_json, runbook_as_json
from deploy.grafana.boards import node, overview, raft, requests, shards, topics

TARGET = Path(__file__).parents[2] / "k8s/chart/files/dashboards"
"""A chart can read only its own files."""
BOARDS = (overview.BOARD, topics.BOARD, requests.BOARD, raft.BOARD, node.BOARD, shards.BOARD)


def files() -> dict[str, str]:
    """File name -> what is in it."""
    return {"runbook.json": runbook_as_json()} | {f"{board.name}.json": as_json(board) for board in BOARDS}


if __name__ == "__main__":
    for name, content in files().items():
        (TARGET / name).write_text(content)
