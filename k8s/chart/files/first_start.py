"""Runs before each node of a release with `restoreFrom`, and restores that backup only to begin a new cluster.

The first member restores it, and the others copy the data from there. A cluster forms only when all its members run. So
if all others say that they have no cluster, this is the first installation, and if one has a cluster, this member has
lost its volume and joins them. Until one of the two is known, it waits.

Its arguments are the backup's address, and the URLs of the other members.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from falconq_cluster.client import Client, ProblemError

REQUEST_SECONDS = 5


def has_cluster(url: str) -> bool | None:
    """Returns None if the member does not say."""
    token, ca_file = os.environ.get("FALCONQ_TOKEN_FILE"), os.environ.get("FALCONQ_CA_FILE")
    try:
        with Client(
            url, token=Path(token) if token else None, ca_file=ca_file, timeout_s=REQUEST_SECONDS, direct=False
        ) as client:
            status = client.cluster()
    except (OSError, ProblemError) as error:
        print(f"Waiting for {url}: {error}")
        return None
    # After `falconq node recover`, a survivor has data, but no id until the cluster has formed again.
    return bool(status.cluster_id or status.applied_index)


def is_first_installation(others: list[str]) -> bool:
    while True:
        answers = [has_cluster(url) for url in others]
        if any(answers):
            return False
        if None not in answers:
            return True
        time.sleep(1)


def restore(backup: str, data: Path) -> None:
    """The data directory appears only once it is complete, so an interrupted restore is simply done again."""
    incoming = data.with_name(f"{data.name}.incoming")
    shutil.rmtree(incoming, ignore_errors=True)
    command = [sys.executable, "-m", "falconq_cluster", "node", "restore", backup, "--data-dir", str(incoming)]
    if code := subprocess.run(command, check=False).returncode:
        shutil.rmtree(incoming, ignore_errors=True)
        sys.exit(code)
    incoming.rename(data)
    volume = os.open(data.parent, os.O_RDONLY)
    os.fsync(volume)
    os.close(volume)


def main() -> None:
    # Process 1 ignores a signal that it does not handle, so a deleted pod would wait out its grace period.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Terminated."))
    backup, *others = sys.argv[1:]
    data = Path(os.environ["FALCONQ_DATA_DIR"])
    if data.exists() and any(data.iterdir()):
        print("Nothing is restored, because the volume has data.")
    elif not os.environ["FALCONQ_NODE_ID"].endswith("-0"):
        print("Nothing is restored, because this member copies the data from the others.")
    elif not is_first_installation(others):
        print("Nothing is restored, because the cluster exists. This member joins it.")
    else:
        restore(backup, data)


if __name__ == "__main__":
    main()
