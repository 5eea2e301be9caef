"""Injects the Chaos Mesh faults of an experiment into local processes. `chaos/faults/disks.py` has the disk faults.

A fault's targets are chosen when it begins, with the run's seed. Beginning a fault returns the function that ends it,
which works in any state of the nodes. A fault whose spec has a `pulse` comes and goes.
"""

import json
import random
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import psutil

from chaos.cluster.namespaces import Sandbox
from chaos.cluster.pods import METHODS, Pod
from chaos.durations import duration
from chaos.experiment import PROCESS_KIND, Fault, role_of
from chaos.faults.disks import Disks
from chaos.faults.effects import End, NotInForceError, pulsed, together
from chaos.faults.network import DEVICE

GRACE_SECONDS_MIN = 2
"""Even for a pod that is deleted with a grace period of 0, the kubelet sends SIGTERM and waits this long."""
# Both programs are killed when the fault or the run ends (pdeathsig). The hour is only a fallback.
BUSY = "while True: pass"
HOLD = "import sys, time; kept = bytearray(b'x' * int(sys.argv[1])); time.sleep(3600)"
RATE = re.compile(r"([0-9.]+)([kmgt]?)(bit|bps)")
PREFIXES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12}


def nothing() -> None:
    """Ends a fault that needs no cleanup."""


class Injector:
    """Begins and ends faults."""

    def __init__(self, sandbox: Sandbox, pods: dict[str, Pod], seed: int) -> None:
        self._sandbox = sandbox
        self._pods = pods
        self._rng = random.Random(seed)  # noqa: S311
        self._switch: subprocess.Popen[str] | None = None
        self._rules: dict[str, dict[str, Any]] = {}
        self.leader: str | None = None
        self.disks = Disks(self._rng)
        self._begins: dict[str, Callable[[dict[str, Any], list[str]], End]] = {
            "PodChaos": self._pod,
            PROCESS_KIND: self._pause,
            "NetworkChaos": self._network,
            "IOChaos": self._disk,
            "TimeChaos": self._time,
            "StressChaos": self._stress,
            "DiskChaos": lambda spec, names: self.disks.begin(spec["action"], [pods[name] for name in names]),
        }

    def begin(self, fault: Fault, names: list[str] | None = None) -> tuple[list[str], End]:
        """Begins the fault, on these nodes or those that it selects. Returns them, and the function that ends it."""
        names = names or self.select(fault.spec)
        begin, pulse = partial(self._begins[fault.kind], fault.spec), fault.spec.get("pulse")
        if pulse is None:
            return names, begin(names)
        groups = [[name] for name in names] if pulse.get("separately") else [names]
        return names, together([pulsed(partial(begin, each), _times(pulse, self._rng.random())) for each in groups])

    @property
    def pods(self) -> list[Pod]:
        return list(self._pods.values())

    async def knows_leader(self) -> bool:
        return self.leader is not None

    def close(self) -> None:
        if self._switch is not None:
            self._switch.kill()
            self._switch.wait(10)

    def select(self, spec: dict[str, Any]) -> list[str]:
        role = role_of(spec)
        names = [name for name in self._pods if role is None or (name == self.leader) == (role == "leader")]
        return names if spec["mode"] == "all" else [self._rng.choice(names)]

    def _pod(self, spec: dict[str, Any], names: list[str]) -> End:
        pods = [self._pods[name] for name in names]
        for pod in pods:
            pod.is_held = spec["action"] == "pod-failure"
            if spec["action"] != "container-kill":  # A pod-failure swaps the image, which also stops the node cleanly.
                pod.stop(max(spec.get("gracePeriod", 0), GRACE_SECONDS_MIN))
            else:
                pod.kill()

        def end() -> None:
            for pod in pods:
                pod.is_held = False

        return end

    def _pause(self, _spec: dict[str, Any], names: list[str]) -> End:
        processes = [process for name in names if (process := self._pods[name].process) is not None]
        for process in processes:
            process.send_signal(signal.SIGSTOP)

        def end() -> None:
            were_stopped = all(map(_is_stopped, processes))
            for process in processes:
                process.send_signal(signal.SIGCONT)
            if not were_stopped:
                raise NotInForceError("its process was not stopped")

        return end

    def _pairs(self, spec: dict[str, Any], names: list[str]) -> set[tuple[str, str]]:
        """Returns the sender and receiver of each affected direction."""
        if "target" in spec:
            others = [name for name in self.select(spec["target"]) if name not in names or len(names) > 1]
        else:
            others = list(self._sandbox.addresses)
        to = {(name, other) for name in names for other in others if name != other}
        back = {(other, name) for name, other in to}
        return {"to": to, "from": back, "both": to | back}[spec.get("direction", "to")]

    def _network(self, spec: dict[str, Any], names: list[str]) -> End:
        pairs = self._pairs(spec, names)
        if spec["action"] == "partition":
            return self._partition(pairs)
        impaired = _rule(spec)
        self._start_switch()
        links = [
            (sender, f"{self._sandbox.addresses[sender]}>{self._sandbox.addresses[other]}") for sender, other in pairs
        ]
        self._rules |= {link: impaired for _, link in links}
        self._send_rules()
        senders = {sender for sender, _ in pairs}
        switched_count = self._switched_count(senders)
        for name, link in links:
            source, _, target = link.partition(">")
            self._sandbox.inside(name, "ip", "route", "replace", f"{target}/32", "dev", DEVICE, "src", source)

        def end() -> None:
            for name, link in links:
                self._sandbox.inside(name, "ip", "route", "del", f"{link.partition('>')[2]}/32", "dev", DEVICE)
                self._rules.pop(link, None)
            self._send_rules()
            if self._switched_count(senders) == switched_count:
                raise NotInForceError("no packet has passed through the switch")

        return end

    def _switched_count(self, senders: set[str]) -> int:
        counter = f"/sys/class/net/{DEVICE}/statistics/tx_packets"
        return sum(int(self._sandbox.inside(sender, "cat", counter)) for sender in senders)

    def _partition(self, pairs: set[tuple[str, str]]) -> End:
        def change(verb: str, sender: str) -> None:
            receivers = ",".join(self._sandbox.addresses[other] for name, other in sorted(pairs) if name == sender)
            self._sandbox.inside(sender, "iptables", "-w", verb, "OUTPUT", "-d", receivers, "-j", "DROP")

        def change_all(verb: str) -> None:
            """All links change at once, or the clients' pauses would include the time that this takes."""
            with ThreadPoolExecutor(len(self._sandbox.addresses)) as threads:
                list(threads.map(partial(change, verb), {sender for sender, _ in pairs}))

        def heal() -> None:
            dropped_any = any(self._dropped_count(sender, other) for sender, other in pairs)
            change_all("-D")
            if not dropped_any:
                raise NotInForceError("its rules have dropped no packet")

        change_all("-A")
        return heal

    def _dropped_count(self, sender: str, receiver: str) -> int:
        listed = self._sandbox.inside(sender, "iptables", "-w", "--list", "OUTPUT", "--verbose", "--exact", "--numeric")
        rules = (line.split() for line in listed.splitlines())
        return sum(int(words[0]) for words in rules if words[-1:] == [self._sandbox.addresses[receiver]])

    def _start_switch(self) -> None:
        if self._switch is not None:
            return
        words = [f"{self._sandbox.namespace(name)}={address}" for name, address in self._sandbox.addresses.items()]
        self._switch = subprocess.Popen(
            [sys.executable, "-m", "chaos.faults.network", *words],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[2],
        )
        assert self._switch.stdout is not None
        assert self._switch.stdout.readline() == "ready\n"
        for name in self._sandbox.addresses:
            self._sandbox.inside(name, "ip", "link", "set", DEVICE, "up")
            self._sandbox.inside(name, "sh", "-c", f"echo 0 > /proc/sys/net/ipv4/conf/{DEVICE}/rp_filter")

    def _send_rules(self) -> None:
        assert self._switch is not None
        assert self._switch.stdin is not None
        self._switch.stdin.write(json.dumps(self._rules) + "\n")
        self._switch.stdin.flush()

    def _disk(self, spec: dict[str, Any], names: list[str]) -> End:
        methods = sum(METHODS[method] for method in spec["methods"])
        percent = int(spec.get("percent", 100))
        delay_us = int(duration(spec["delay"]) * 1e6) if spec["action"] == "latency" else 0
        errno = int(spec["errno"]) if spec["action"] == "fault" else 0
        mistake = spec.get("mistake") or {}
        pods = [self._pods[name] for name in names]
        hit_count = sum(pod.disk_hit_count for pod in pods)
        for pod in pods:
            pod.set_disk(
                methods, percent, delay_us, errno, mistake.get("maxOccurrences", 0), mistake.get("maxLength", 0)
            )

        def end() -> None:
            for pod in pods:
                pod.set_disk()
                if mistake:  # An operator would replace a disk that corrupts data.
                    pod.kill()
                    pod.wipe()
            if delay_us and sum(pod.disk_hit_count for pod in pods) == hit_count:
                raise NotInForceError("it has delayed no call")

        return end

    def _time(self, spec: dict[str, Any], names: list[str]) -> End:
        pods = [self._pods[name] for name in names]
        for pod in pods:
            pod.set_clock(duration(spec["timeOffset"]))

        def end() -> None:
            for pod in pods:
                pod.set_clock(0)

        return end

    def _stress(self, spec: dict[str, Any], names: list[str]) -> End:
        started: list[subprocess.Popen[bytes]] = []
        stressors = spec["stressors"]
        for name in names:
            inside = ["ip", "netns", "exec", self._sandbox.namespace(name), "setpriv", "--pdeathsig", "KILL"]
            words = [[sys.executable, "-c", BUSY]] * stressors.get("cpu", {}).get("workers", 0)
            memory = stressors.get("memory")
            if memory is not None:
                size = int(memory["size"].removesuffix("MB")) * 1_000_000
                words += [[sys.executable, "-c", HOLD, str(size)]] * memory["workers"]
            for word in words:
                started.append(subprocess.Popen([*inside, *word]))
                group = self._sandbox.cgroup(name)
                if group is not None:
                    (group / "cgroup.procs").write_text(str(started[-1].pid))

        def end() -> None:
            for process in started:
                process.kill()
                process.wait(10)

        return end


def _times(pulse: dict[str, Any], seed: float) -> Iterator[tuple[float, float]]:
    """Yields the seconds of each pulse and of the rest after it. If `active` is a list, each pulse draws from it."""
    rng = random.Random(seed)  # noqa: S311
    lengths = pulse["active"] if isinstance(pulse["active"], list) else [pulse["active"]]
    while True:
        yield duration(rng.choice(lengths)), duration(pulse["rest"])


def _is_stopped(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is None and psutil.Process(process.pid).status() == psutil.STATUS_STOPPED


def bytes_per_second(rate: str) -> float:
    """Reads a rate as Chaos Mesh does: `mbit` counts bits, and `mbps` counts bytes. Raises: ValueError."""
    match = RATE.fullmatch(rate.strip().lower())
    if match is None:
        raise ValueError(f"{rate!r} is not a rate; write one such as 1mbit or 125kbps")
    number, prefix, unit = match.groups()
    return float(number) * PREFIXES[prefix] / (8 if unit == "bit" else 1)


def _rule(spec: dict[str, Any]) -> dict[str, Any]:
    """Returns the rule that the switch applies to packets."""
    rule: dict[str, Any] = {}
    if "delay" in spec:
        rule["latency"] = duration(spec["delay"]["latency"])
        rule["jitter"] = duration(spec["delay"].get("jitter", "0s"))
    for name in ("loss", "corrupt", "duplicate"):
        if name in spec:
            rule[name] = float(spec[name][name])
    if "bandwidth" in spec:
        rule["rate"] = bytes_per_second(spec["bandwidth"]["rate"])
        rule["limit"] = spec["bandwidth"]["limit"]
    return rule
