"""Records a new run for each ablation that its recorded run no longer catches: `python -m tests.sim.ablations`."""

import logging
from typing import Annotated

import structlog
import typer

from tests.sim.ablations.search import SEEDED, record_again, recorded


def main(names: Annotated[list[str] | None, typer.Argument(help="Check only these ablations.")] = None) -> None:
    """Update recorded.json. The exit code is 1 if no seed catches one of the ablations."""
    if unknown := sorted(set(names or ()) - set(SEEDED)):
        raise typer.BadParameter(f"no ablation with seeds is named {', '.join(unknown)}; there are {', '.join(SEEDED)}")
    before, exit_code = recorded(), 0
    for name in names or SEEDED:
        trial = record_again(name)
        if trial is None:
            exit_code = 1
            print(f"{name}: no seed catches it", flush=True)
        elif trial != before.get(name):
            print(f"{name}: recorded {trial}", flush=True)
    raise typer.Exit(exit_code)


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    typer.run(main)
