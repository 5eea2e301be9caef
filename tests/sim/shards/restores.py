"""Restores of any shard, from backups of any age or shard, at old and new addresses, judged by three rules.

1. Groups that are in contact never serve one family twice.
2. No confirmed message is deleted unless a refusal has named its family and a count, and the operator has agreed.
3. An operator who does only what the errors say gets every family served again.
"""

import asyncio
import re
from random import Random
from typing import NamedTuple

from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.machine.operations.homes import misplaced
from tests.sim.faults.backups import Backups
from tests.sim.shards.groups import Group, Groups, Reply, until
from tests.sim.shards.ledger import Ledger
from tests.sim.world.time import Violation

FAMILIES = ("early", "placed", "moved", "late")
SETTLE_S = 6
Messages = set[tuple[str, int]]


class Backup(NamedTuple):
    shard: str
    file: Backups
    messages: Messages


class Restores:
    REPORTED = r"\d+ messages? of \d+ famil\w+ \((.*?)\)"
    """The words with which a refusal names the families whose messages are at stake."""

    def __init__(self, groups: Groups, random: Random) -> None:
        self.groups, self.random, self.ledger = groups, random, Ledger(groups)
        self.backups: list[Backup] = []
        self.held: dict[Group, Messages] = {}
        """The confirmed messages that each group has got, by a publish or with its backup."""
        self.consented: set[str] = set()
        self.steps: list[str] = []

    async def play(self) -> None:
        try:
            await self.grow()
            for _ in range(2):
                await self.strike()
        except Violation as violation:
            raise Violation("\n".join([str(violation), *self.steps])) from violation

    def start(self, name: str, backup: Backup | None = None, *, keeps_addresses: bool = False) -> None:
        self.steps.append(f"start {name} from {backup and (backup.shard, backup.file.index)}, {keeps_addresses=}")
        group = self.groups.start(name, 1, backup=backup and backup.file, keeps_addresses=keeps_addresses)
        self.held[group] = set(backup.messages if backup else ())

    def forget_deleted(self, group: Group) -> None:
        self.held[group] = {each for each in self.held[group] if each[0] in group.state().topics}

    def back_up(self, group: Group) -> Backup:
        file = Backups(group)
        file.take(group.live_hosts()[0])
        self.forget_deleted(group)
        self.backups.append(Backup(group.name, file, set(self.held[group])))
        return self.backups[-1]

    async def publish(self, group: Group, family: str) -> Reply:
        reply = await self.ledger.publish(group.live_hosts()[0], family)
        if reply.is_done:
            homes = [each for each in self.held if each.live_hosts() and each.state().cluster.cluster_id == reply.group]
            self.held[homes[0] if homes else group].add(list(self.ledger.replies)[-1])
        return reply

    async def work(self, *families: str) -> None:
        for family in families:
            await self.publish(self.groups[FIRST_SHARD], family)
        for group in self.groups.groups.values():
            self.back_up(group)

    async def grow(self) -> None:
        """Adds two shards and moves a family to the second, with backups of every stage."""
        groups = self.groups
        await groups.form(1)
        self.held[groups[FIRST_SHARD]] = set()
        await self.work("early")
        self.start("shard-1")
        await groups.until_ok("POST", "/v1/shards", {"name": "shard-1"})
        await groups.until_ok("PUT", "/v1/families/placed", {"shard": "shard-1"})
        source = self.random.choice((FIRST_SHARD, "shard-1"))
        await groups.until_ok("PUT", "/v1/families/moved", {"shard": source})
        await self.work("early", "placed", "moved")
        self.start("shard-2")
        await groups.until_ok("POST", "/v1/shards", {"name": "shard-2"})
        await groups.until_ok("POST", "/v1/shards/shard-2/moves", {"families": ["moved"]})
        await until(lambda: "moved" not in groups[source].state().topics)
        self.held[groups["shard-2"]] = {each for each in self.held[groups[source]] if each[0] == "moved"}
        await groups.until_ok("PUT", "/v1/families/late", {"shard": self.random.choice(("shard-1", "shard-2"))})
        await self.work(*FAMILIES)
        await self.work(*FAMILIES)

    async def strike(self) -> None:
        """Some shards are restored or start empty. Others are away, and some replaced groups come back."""
        groups, random = self.groups, self.random
        await asyncio.sleep(2)
        away: list[Group] = []
        for name, group in list(groups.groups.items()):
            self.forget_deleted(group)
            fate = random.choice(("restored", "restored", "well", "restored" if name == FIRST_SHARD else "away"))
            if fate == "well":
                continue
            self.steps.append(f"stop {name}")
            keeps_addresses = random.random() < 0.5
            if fate == "away":
                groups.stop(name)
            else:
                own = [each for each in self.backups if each.shard == name]
                choices = random.choice((own, own, own, self.backups, []))
                self.start(name, random.choice(choices or [None]), keeps_addresses=keeps_addresses)
            if fate == "away" or not keeps_addresses:
                away.append(group)
        await asyncio.sleep(2)
        await self.publish_everywhere(list(groups.groups.values()))
        await self.operate()
        await self.work(*FAMILIES)
        for group in away:
            self.steps.append(f"{group.name} returns")
            groups.revive(group)
        await asyncio.sleep(SETTLE_S)
        self.check_single_homes(away)
        for group in away:
            if groups.groups.setdefault(group.name, group) is not group:
                groups.halt(group)
        await self.operate()
        await self.check()

    async def publish_everywhere(self, groups: list[Group]) -> None:
        for group in groups:
            await self.publish(group, self.random.choice(FAMILIES))

    def check_single_homes(self, returned: list[Group]) -> None:
        """A returned group counts if the shard 0 of today, or one of its shards, can know of it or be known to it."""
        current = list(self.groups.groups.values())
        first = self.groups[FIRST_SHARD].state().directory
        ids = {shard.cluster_id for shard in first.shards.values() if shard.name != FIRST_SHARD}

        def is_in_contact(group: Group) -> bool:
            directory = group.state().directory
            known = {shard.cluster_id for shard in directory.shards.values()}
            return directory.layout == first.layout and (group.name != FIRST_SHARD or bool(known & ids))

        states = [group.state() for group in current + list(filter(is_in_contact, returned))]
        for family in FAMILIES:
            if sum(state.directory.layout is not None and misplaced(state, family) is None for state in states) > 1:
                raise Violation(f"two groups serve the family {family}")

    async def command(self, method: str, path: str, body: dict | None = None) -> Reply:
        """Sends a command, and again with `force` if the refusal lists losses."""
        host = self.groups[FIRST_SHARD].live_hosts()[0]
        reply = await self.groups.request(host, method, path, body)
        self.steps.append(f"{method} {path} {body}: {reply.status} {reply.body.get('detail', '')}")
        if losses := reply.body.get("details", {}).get("losses"):
            for names in re.findall(self.REPORTED, " ".join(losses)):
                self.consented.update(names.split(", "))
            forced = (f"{path}?force=true", None) if body is None else (path, body | {"force": True})
            reply = await self.groups.request(host, method, *forced)
        return reply

    async def operate(self) -> None:
        for _ in range(20):
            await asyncio.sleep(1.5)
            if await self.take_next_step():
                return
        raise Violation("no command leads out")

    async def take_next_step(self) -> bool:
        """Returns whether every running group serves, and every shard has one."""
        groups = self.groups
        found = (await groups.until_ok("GET", "/v1/shards")).body
        if found["unavailable"]:
            reply = await self.command("POST", "/v1/shards:adopt", {})
            if silent := re.match(r"(.*) did not respond.*'without'", reply.body.get("detail", "")):
                reply = await self.command("POST", "/v1/shards:adopt", {"without": silent[1].split(", ")})
            self.follow_advice(FIRST_SHARD, reply)
            return False
        shards = {each["name"]: each for each in found["shards"]}
        pending = [each["name"] for each in found["pending"] if each["name"] in groups.groups]
        for name in dict.fromkeys(pending):
            reply = await self.command("POST", "/v1/shards", {"name": name})
            if f"shard accept {name}" in reply.body.get("detail", ""):
                self.follow_advice(name, await self.command("POST", f"/v1/shards/{name}/accept", {}))
            return False
        for name, group in groups.groups.items():
            if not shards.get(name, {}).get("status"):
                self.steps.append(f"restart {name} with the addresses of shard 0")
                groups.halt(group)
                groups.revive(group)
                return False
        for name in sorted(shards.keys() - groups.groups.keys()):
            await self.command("DELETE", f"/v1/shards/{name}")
            return False
        return True

    def follow_advice(self, name: str, reply: Reply) -> None:
        detail = reply.body.get("detail", "")
        if "start it without data" in detail or "has the data of another cluster" in detail:
            self.start(name, keeps_addresses=True)
        elif "take a new backup" in detail:
            self.groups.stop(name)
        elif "of different clusters" in detail:
            layout = self.groups[FIRST_SHARD].state().directory.layout
            for other, group in list(self.groups.groups.items()):
                if group.state().directory.layout not in (None, layout):
                    self.groups.stop(other)

    async def check(self) -> None:
        groups = list(self.groups.groups.values())

        def is_copied() -> bool:
            return all(each.state().directory.entries == groups[0].state().directory.entries for each in groups)

        await until(is_copied)
        await asyncio.sleep(2)  # The shards delete what is not theirs.
        for family in FAMILIES:
            for group in groups:
                if not (reply := await self.publish(group, family)).is_done:
                    raise Violation(f"no command leads out: {group.name} refuses {family} with {reply}")
            page = await self.groups.until_ok(
                "GET", f"/topic/{family}/peek?offset=0&batch=1000&consistency=linearizable"
            )
            stored = {(family, each["message"]) for each in page.body["messages"]}
            held = {each for group in groups for each in self.held[group] if each[0] == family}
            if held - stored and family not in self.consented:
                raise Violation(f"the messages {sorted(held - stored)} were deleted without consent")
        self.consented.clear()
