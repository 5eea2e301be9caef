"""The program that valgrind runs: `python -m bench.cost.launcher DIRECTORY PATH,... TREE...`.

Imports take longer under valgrind than all paths together. So this process imports the libraries once, and forks for
each tree. The fork for tree number N imports that tree's product, and writes its counts to `DIRECTORY/N/counts.json`.
Without paths it only imports, which compiles the modules.
"""

import gc
import json
import os
import random
import sys
import traceback
from importlib import import_module
from pathlib import Path

from bench.cost import world

LIBRARIES = (
    "aiohttp.web",
    "bench.sqs",
    "msgspec",
    "prometheus_client",
    "pydantic_settings",
    "pysyncobj",
    "structlog",
    "uvloop",
)


def count_tree(tree: str, reports: Path, directory: Path, names: list[str]) -> None:
    random.seed(0)  # A fork seeds it again from the system.
    sys.path.insert(0, tree)
    from bench.cost import cluster  # noqa: PLC0415 (it imports the product)

    assert Path(str(sys.modules["falconq_cluster"].__file__)).is_relative_to(tree)
    directory.mkdir(exist_ok=True)
    (directory / "counts.json").write_text(json.dumps(cluster.measure(reports, directory, names) if names else {}))


def main() -> None:
    gc.disable()  # A collection is so rare and so large that it would distort whichever path it met.
    world.install()
    for name in LIBRARIES:
        import_module(name)
    directory, names, trees = Path(sys.argv[1]), list(filter(None, sys.argv[2].split(","))), sys.argv[3:]
    for number, tree in enumerate(trees):
        if not os.fork():
            # An ordinary exit would wait for threads that get no more turns.
            try:
                count_tree(tree, directory, directory / str(number), names)
            except BaseException:  # noqa: BLE001
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
    statuses = [os.wait()[1] for _ in trees]
    os._exit(any(statuses))


if __name__ == "__main__":
    main()
