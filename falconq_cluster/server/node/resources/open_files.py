"""The limit of open files: raised at start, and divided between clients and the node.

Rules:
- Clients never use up the files that Raft, the journal and the store need: without them the node would stop.
"""

import contextlib
import resource

import msgspec

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.config.platform import PORTABLE_OPEN_FILES

RESERVED = 384
"""The number of files that clients may not use.

128 are for connections beyond the client limit, which only get a response to a health check or are being closed. 256
are for connections between members, the journal and the store. The store maps its first 1,000 tables into memory, and
needs no open file for them.
"""
CONNECTIONS_MIN = 64
"""A node refuses to start if its limit allows fewer client connections, because such a limit is a mistake."""
LINKS_MIN = 16
"""This many connections to other shards always fit in `RESERVED`.

Even a node without a `shard_address`, which accepts no connections from other shards, may need to open some.
"""


class OpenFiles(msgspec.Struct, frozen=True):
    """The limit of open files, before and after it was raised."""

    was: int
    limit: int

    def connections(self, wanted: int, *, relays: bool = False) -> int:
        """Client connections to allow: `wanted`, or fewer if the limit requires. Raises: ConfigurationError.

        A request that is relayed to another shard needs a second connection, so if `relays` is true, a third of the
        files is kept for those.
        """
        allowed = self.limit - RESERVED
        if allowed < CONNECTIONS_MIN:
            raise ConfigurationError(
                f"the process may open {self.limit} files, a node needs {RESERVED + CONNECTIONS_MIN}: raise the hard "
                "limit (ulimit -Hn, LimitNOFILE= of systemd, --ulimit nofile= of a container)"
            )
        return min(wanted, allowed - allowed // 3 if relays else allowed)

    def links(self, connections: int) -> int:
        """Returns how many connections to other shards fit beside this many client connections."""
        return max(self.limit - RESERVED - connections, LINKS_MIN)


def raise_limit() -> OpenFiles:
    """Raises the soft limit of open files to the hard one, as far as the system lets it."""
    was, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, max(_count(was), PORTABLE_OPEN_FILES)):
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            break
    return OpenFiles(_count(was), _count(resource.getrlimit(resource.RLIMIT_NOFILE)[0]))


def _count(limit: int) -> int:
    """The limit as a number, also when it is unlimited."""
    return 1 << 30 if limit == resource.RLIM_INFINITY else limit
