"""Remembers in the data directory that the cluster requires tokens, so that a lost setting can't open the node.

Rules:
- A node notes this as soon as it has an admin token, an issuer or a stored token, or hears that another member or
  shard 0 requires tokens. It passes that on to the others, and into its backups.
- A node with the note lets nobody in without a token. If it has no way to check one, it does not start.
- Only the setting `allow_anonymous` removes the note, and only from a node whose settings require no tokens.
- The note is a file beside the store, so no replica's state depends on it, and earlier releases ignore it.
"""

from collections.abc import Callable

import structlog

from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.server.clock import Clock, Periodic
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.raft.snapshots.backup import TOKENS_FILE
from falconq_cluster.server.storage.files import FileSystem

log = structlog.get_logger(__name__)

PERIOD_MS = 1000


class TokenRequirement(Periodic):
    """Whether this node must refuse clients without a token, beyond what its own settings and tokens say."""

    def __init__(
        self,
        settings: Settings,
        files: FileSystem,
        clock: Clock,
        *,
        has_stored_tokens: Callable[[], bool],
        peer_with_tokens: Callable[[], str | None],
    ) -> None:
        super().__init__(clock, PERIOD_MS)
        self._settings = settings
        self._files = files
        self._has_stored_tokens = has_stored_tokens
        self._peer_with_tokens = peer_with_tokens
        self._path = f"{settings.data_dir}/{TOKENS_FILE}"
        self._is_turned_off = settings.allow_anonymous and not settings.requires_tokens
        self.is_noted = files.exists(self._path)

    def check_start(self, *, is_repairing: bool) -> None:
        """Applies the settings to the note. A node that repairs its store does not know its stored tokens yet.

        Raises: ConfigurationError if the node could let nobody in; OSError.
        """
        settings = self._settings
        if self._is_turned_off:
            self._forget()
        elif settings.requires_tokens or self._has_stored_tokens():
            self._note()
        elif self.is_noted and not is_repairing:
            raise ConfigurationError(
                f"the cluster of the data in {settings.data_dir} has required tokens, but this node has no admin "
                "token: set admin_token_file, or pass --allow-anonymous to let everybody in"
            )

    def source(self) -> str | None:
        """Returns who requires tokens, as a member's or shard's name or in words. None means that nobody does."""
        if (peer := self._peer_with_tokens()) is not None:
            self._note()
            return peer
        return "its data" if self.is_noted else None

    def _run_once(self) -> None:
        if self._has_stored_tokens() or self._peer_with_tokens() is not None:
            self._note()

    def _note(self) -> None:
        if self.is_noted or self._is_turned_off:
            return
        self.is_noted = True
        try:
            self._files.replace_file(self._path, b"")
        except OSError as error:  # A node with a full disk must still run, so that it can be drained.
            log.warning("token_requirement_not_stored", file=self._path, reason=str(error))

    def _forget(self) -> None:
        if self.is_noted:
            self._files.remove_file(self._path)
            self._files.sync_directory(str(self._settings.data_dir))
            self.is_noted = False
            log.warning("token_requirement_removed", file=self._path)
