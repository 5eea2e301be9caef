"""An administrator who creates, changes, withdraws and revokes access tokens, and declares ended ones again."""

from functools import partial
from hashlib import sha256
from random import Random

from msgspec.structs import asdict

from falconq_cluster.server.machine.commands.access import (
    ChangeRoles,
    CreateLimitedToken,
    CreateToken,
    DeclareToken,
    RevokeToken,
    SetToken,
    WithdrawToken,
)
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.stored_settings import Quotas
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import DONE, REFUSED, Clients, Request
from tests.sim.clients.workload import Workload, ignore
from tests.sim.shards.groups import Group
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import Violation

CREATE_MS, REVOKE_MS = 700, 2000


class TokenAdmin(Workload):
    """Checks at the end that exactly those tokens exist which the responses promised."""

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._exists: dict[str, bool] = {}
        """Whether each token must exist. A token is missing here while its outcome is unknown."""
        self._changed: set[str] = set()
        """The tokens whose roles were changed."""

    def start(self) -> None:
        name = f"token-{self._random.getrandbits(48):x}"
        operation = CreateToken(0, name, sha256(name.encode()).digest(), ("metrics",), 0)
        draw = self._random.random()
        if draw < 0.5:
            operation = CreateLimitedToken.of(operation, Quotas(in_flight=10))
        if draw < 0.2:
            operation = SetToken(**asdict(operation), may_replace=True, may_reinstate=False)
        if draw < 0.1:
            operation = DeclareToken(**asdict(operation), token_set="release")

        def changed(request: Request) -> None:
            if request.state == DONE:
                self._changed.add(name)

        def then(request: Request) -> None:
            if request.state in (DONE, REFUSED):
                self._exists[name] = request.state == DONE
            if request.state == DONE and self._random.random() < 0.6:
                end = self._withdraw if isinstance(operation, DeclareToken) else self._revoke
                self._soon(partial(end, operation), REVOKE_MS)
            elif request.state == DONE:
                self._submit(ChangeRoles(0, name, ("track",), ("metrics",)), changed)
            self._soon(self.start, CREATE_MS)

        self._submit(operation, then)

    def _withdraw(self, declaration: CreateToken) -> None:
        """Withdraws the token, and revokes it, sometimes after bringing it back as a rollback does."""
        name = declaration.name
        is_revoked_next = declaration.digest[0] % 2

        def declared_again(request: Request) -> None:
            if request.code == "secret_revoked":
                raise Violation(f"{name} was only withdrawn, and its secret counts as revoked")
            if request.state in (DONE, REFUSED):
                self._exists[name] = request.state == DONE
            if request.state == DONE:
                self._soon(partial(self._revoke, declaration), REVOKE_MS)

        def withdrawn(request: Request) -> None:
            if request.code == "token_not_found":
                raise Violation(f"{name} was declared, and its withdrawal does not find it")
            if request.state == DONE and is_revoked_next:
                self._exists[name] = False
                self._revoke(declaration)
            elif request.state == DONE:
                if isinstance(self._cluster, Group):
                    self._cluster.groups.declared_again.add(name)
                self._submit(declaration, declared_again)

        del self._exists[name]
        self._submit(WithdrawToken(0, name), withdrawn)

    def _revoke(self, creation: CreateToken) -> None:
        name = creation.name

        def then(request: Request) -> None:
            if request.code == "token_not_found":
                raise Violation(f"{name} was created, and its first revocation does not find it")
            if request.state in (DONE, REFUSED):
                self._exists[name] = request.state == REFUSED and existed
            if request.state == DONE:
                self._submit(creation, ignore)  # The final check finds the token if this brings it back.

        existed = self._exists.pop(name)
        self._submit(RevokeToken(0, name), then)

    def check(self, machine: Machine, reader: Reader) -> None:
        for name, exists in self._exists.items():
            if exists != (name in machine.state.tokens):
                raise Violation(f"{name} {'is missing' if exists else 'exists'}, against what its client was told")
            if exists and name in self._changed and machine.state.tokens[name].roles != ("track",):
                raise Violation(f"{name} has lost the change of its roles")
