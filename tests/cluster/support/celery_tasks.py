"""The program of docs/clients/celery.md, with more tasks, for the workers of test_celery.py."""

import json
import os
import re
import signal
from pathlib import Path
from typing import Any

GUIDE = Path(__file__).parents[3] / "docs" / "clients/celery.md"
ADDRESS = re.compile(r"falconq://localhost:8081[^\"]*")

page = GUIDE.read_text()
program = page[page.index("# tasks.py") :].partition("```")[0]
guide: dict[str, Any] = {"__name__": "tasks"}
exec(ADDRESS.sub(os.environ["BROKER"], program), guide)
app = guide["app"]
app.conf.update(broker_transport_options={"visibility_timeout": 3}, worker_hijack_root_logger=False)
app.conf.result_backend = os.environ.get("BACKEND")
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))


@app.task(name="note")
def note(text: str) -> str:
    """Appends one line, and returns it. Such a small write is atomic."""
    with Path(os.environ["DONE"]).open("a") as file:
        file.write(f"{text}\n")
    return text


@app.task(name="join")
def join(texts: list[str]) -> list[str]:
    """The body of a chord, which notes each of its runs in another file."""
    with Path(os.environ["DONE"]).with_name("joined").open("a") as file:
        file.write("joined\n")
    return texts


@app.task(name="wait_for_ever")
def wait_for_ever() -> None:
    signal.pause()
