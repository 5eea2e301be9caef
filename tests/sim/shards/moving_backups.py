"""Backups are written while families move, and any shards are restored from any of them.

Every message that was confirmed before the earliest of these backups began is found afterwards, unless a refusal has
named its family. If all shards are restored from one set, no message may be missing at all.
"""

import asyncio
from copy import deepcopy
from typing import NamedTuple

from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.shards.directory import changes
from tests.sim.shards.groups import begin
from tests.sim.shards.restores import FAMILIES, Backup, Messages, Restores
from tests.sim.world.time import Violation

SHARDS = ("shard-1", "shard-2", FIRST_SHARD)
"""The backup command writes their files in this order."""


class BackupSet(NamedTuple):
    confirmed: Messages
    files: dict[str, Backup]


class MovingBackups(Restores):
    REPORTED = r"\d+ famil\w+ \((.*?)\)"

    async def play(self) -> None:
        groups, random = self.groups, self.random
        await groups.form(1, 1, 1)
        self.held = {group: set() for group in groups.groups.values()}
        for family in FAMILIES:
            await self.publish(groups[FIRST_SHARD], family)
        working = begin(self.publish_and_move())
        sets = [await self.back_up_all() for _ in range(3)]
        working.cancel()
        is_whole = random.random() < 0.4
        one, names = random.choice(sets), SHARDS if is_whole else random.sample(SHARDS, random.randint(1, 3))
        chosen = {name: one if is_whole else random.choice(sets) for name in names}
        for name, each in chosen.items():
            self.start(name, each.files[name], keeps_addresses=True)
        try:
            await self.operate()
            await asyncio.sleep(12)  # Moves go on, and the shards return or delete the copies that they have kept.
            confirmed = set.intersection(*(each.confirmed for each in chosen.values()))
            await self.check_found(confirmed, set() if is_whole else self.consented)
        except Violation as violation:
            raise Violation("\n".join([str(violation), *self.steps])) from violation

    async def publish_and_move(self) -> None:
        groups, random = self.groups, self.random
        while True:
            await self.publish(groups[FIRST_SHARD], random.choice(FAMILIES))
            path, body = f"/v1/shards/{random.choice(SHARDS)}/moves", {"families": [random.choice(FAMILIES)]}
            await groups.request(groups[FIRST_SHARD].live_hosts()[0], "POST", path, body)
            await asyncio.sleep(random.random() * 0.1)

    async def back_up_all(self) -> BackupSet:
        """Does what the backup command does, but with any number of rounds."""
        confirmed = {message for message, reply in self.ledger.replies.items() if reply.is_done}
        files, directories, names, pause_s = {}, {}, list(SHARDS), 0.3
        while names:
            for name in names:
                await asyncio.sleep(self.random.random() * pause_s)
                files[name] = self.back_up(self.groups[name])
                directories[name] = deepcopy(self.groups[name].state().directory)
            names, pause_s = changes.stale_backups(directories), pause_s / 2
        return BackupSet(confirmed, files)

    async def check_found(self, confirmed: Messages, reported: set[str]) -> None:
        existing = (await self.groups.until_ok("GET", "/topics?consistency=linearizable")).body["topics"]
        for family in sorted(set(existing)):
            page = await self.groups.until_ok(
                "GET", f"/topic/{family}/peek?offset=0&batch=1000&consistency=linearizable"
            )
            confirmed = confirmed - {(family, each["message"]) for each in page.body["messages"]}
        if missing := sorted(each for each in confirmed if each[0] not in reported):
            raise Violation(f"the messages {missing} are missing without a report")
