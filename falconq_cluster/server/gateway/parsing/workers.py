"""Reads the header with which a worker names itself."""

from functools import lru_cache
from urllib.parse import unquote

from msgspec.structs import replace

from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.broker.api.workers import WorkerInfo
from falconq_cluster.server.gateway.declarations import Text

HEADER_CHARS_MAX = 1024
VALUE_CHARS_MAX = 100
PID_DIGITS_MAX = 10
WORKER_INFO = Text(
    name="Worker-Info",
    text="Names the worker in the lists of workers and jobs: `id`, and optionally `host`, `pid` and `name`. The values "
    f"are percent-encoded, and their first {VALUE_CHARS_MAX} characters are kept. With `isolates=true`, the worker "
    "promises to honour `crashes.mustRunAlone`. Its leases that expire beside other jobs then use up no try. "
    "With `acksEarly=true`, it may acknowledge a job before it runs it, so its jobs get no run time. "
    "With `prefetches=true`, its jobs' wait times last until the start that `ranMs` of their settlement implies. "
    "With `batches=true`, it handles the jobs of a pull in one call. Other workers get one job in each pull from a "
    "consumer with `batchSize`.",
    example="id=5f0c2a9e; host=web-1; pid=4242; name=billing",
)


def read_worker(header: str | None) -> WorkerInfo | None:
    """Parses the `Worker-Info` header, or returns None without one. Unknown parts are ignored, for newer clients.

    Raises: bad_request.
    """
    return None if header is None else _read(header)


@lru_cache(maxsize=4096)
def _read(header: str) -> WorkerInfo:
    if len(header) > HEADER_CHARS_MAX:
        text = f"header '{WORKER_INFO.name}' has {len(header)} characters; at most {HEADER_CHARS_MAX} are allowed"
        raise bad_field(WORKER_INFO.name, text)
    parts = (part.partition("=") for part in header.split(";"))
    values = {name.strip(): _printable(unquote(value.strip())) for name, _, value in parts}
    if not values.get("id"):
        raise bad_field(WORKER_INFO.name, f"header '{WORKER_INFO.name}' needs an id, as in: {WORKER_INFO.example}")
    pid = values.get("pid", "")
    is_pid = pid.isascii() and pid.isdigit() and len(pid) <= PID_DIGITS_MAX
    worker = WorkerInfo.of(
        values["id"], values.get("host") or None, int(pid) if is_pid else None, values.get("name") or None
    )
    return replace(
        worker,
        isolates=values.get("isolates") == "true",
        acks_early=values.get("acksEarly") == "true",
        prefetches=values.get("prefetches") == "true",
        takes_batches=values.get("batches") == "true",
    )


def _printable(text: str) -> str:
    """Replaces control characters, and the surrogates that bytes become if they are not UTF-8."""
    return "".join(each if each.isprintable() else "\ufffd" for each in text[:VALUE_CHARS_MAX])
