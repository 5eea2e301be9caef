"""Prints the counts of `responses.py` as JSON: `python -m bench.cost.response_counts NODES [--functions]`."""

import argparse
import gc
import json
import os
import sys
import tempfile
import traceback
from pathlib import Path

from bench.cost import world


def report(node_count: int, *, lists_functions: bool) -> None:
    from bench.cost import responses  # noqa: PLC0415 (it imports the product)

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        counts, profiles = responses.measure(Path(directory), node_count)
    for title, profile in profiles.items() if lists_functions else ():
        print(f"{title}:")
        for code, count in profile.items():
            print(f"{count:6}  {Path(code.co_filename).name}  {code.co_qualname}")
    print(json.dumps(counts, indent=2), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.cost.response_counts")
    parser.add_argument("nodes", type=int, choices=(1, 3))
    parser.add_argument("--functions", action="store_true", help="also list the functions, in the order of their calls")
    options = parser.parse_args()
    gc.disable()  # A collection would run finalizers in the middle of a count.
    world.install()
    # An ordinary exit would wait for threads that get no more turns.
    try:
        report(options.nodes, lists_functions=options.functions)
    except BaseException:  # noqa: BLE001
        traceback.print_exc(file=sys.stderr)
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main()
