"""Keeps a client from working with a node of an earlier release.

A client names its own release in the header `FalconQ-Min-Release`, and a node that is older refuses the request before
it does anything. A node that does not know the header refuses it too, as it does every unknown `FalconQ-` header. So
the check needs no request of its own, and also holds behind a load balancer and for a request that is relayed.

`clients/typescript/src/errors.ts` has the same header and the same message.
"""

import re
from functools import lru_cache

from falconq_cluster import __version__

HEADER = "FalconQ-Min-Release"
RELEASE = ".".join(__version__.split(".")[:2])
"""This release without its patch number, such as "0.11", because a patch does not change the API."""
TOO_OLD = (
    f"a node is older than this client, which needs release {RELEASE} or later; upgrade all nodes before their "
    "clients, and see their releases with 'falconq cluster status'"
)
UNKNOWN_ROUTE = "there is no route /v1/"
"""A node says this before it looks at any header. A client knows only its release's routes, so that node is old."""
FOR_ANY_RELEASE = ("/v1/cluster", "/v1/shards", "/v1/families", "/v1/tokens", "/livez", "/readyz")
"""Requests to these paths go without the header, because an operator needs them during an upgrade."""
_RELEASE = re.compile(r"([0-9]{1,9})\.([0-9]{1,9})")


@lru_cache(maxsize=16)
def is_met(wanted: str, release: str = RELEASE) -> bool:
    """Returns whether the header's value is `release` or an earlier one."""
    match = _RELEASE.fullmatch(wanted)
    return match is not None and [*map(int, match.groups())] <= [*map(int, release.split("."))]
