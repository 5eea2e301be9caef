"""Replacements that disable the rules of ordered consumers, of consumer management and of event streams."""

from typing import Any

import msgspec

from falconq_cluster.server.machine import machine as machine_module
from falconq_cluster.server.machine.commands.consumers import PauseConsumer
from falconq_cluster.server.machine.commands.deliver import StreamKind
from falconq_cluster.server.machine.delivery import key_index
from falconq_cluster.server.machine.delivery.consumers import add_in_flight
from falconq_cluster.server.machine.delivery.key_queues import KeyQueues
from falconq_cluster.server.machine.delivery.ordering_before_v8 import OrderingGate
from falconq_cluster.server.machine.operations import abandoned
from falconq_cluster.server.machine.operations import consumers as managing
from falconq_cluster.server.machine.operations.append import append
from falconq_cluster.server.machine.operations.consumers import manage_consumer
from falconq_cluster.server.machine.operations.leases.pull_and_settle import lease_pull
from falconq_cluster.server.machine.operations.stream import open_stream
from falconq_cluster.server.machine.state.ordering_keys_before_v8 import OrderingKeys
from falconq_cluster.server.machine.state.state import ConsumerState
from tests.sim.ablations.patches import Patches


def leases_an_ordered_key_twice() -> Patches:
    return [(OrderingGate, "lets", lambda self, order_key, priority, place: True), (KeyQueues, "room", lambda *_: 1)]


def unlocks_a_key_on_a_nack() -> Patches:
    enter = OrderingKeys.enter

    def unguarded(self: OrderingKeys, place: Any, row: Any) -> None:
        if row.is_blocked or row.nonce:
            enter(self, place, row)
        else:
            self.leave(place, row)

    def holders(self: KeyQueues, entry: Any, queue: Any) -> int:
        in_flight = self._consumer.in_flight
        held = [in_flight.get(partition, offset) for _, partition, offset in in_flight.holders.of(entry.key)]
        return 1 if held and all(each and not each.row.nonce for each in held) else room(self, entry, queue)

    room = KeyQueues.room
    return [(OrderingKeys, "enter", unguarded), (KeyQueues, "room", holders)]


def ignores_order_across_partitions() -> Patches:
    def highest_partition_first(heads: list[Any]) -> None:
        heads.sort(key=lambda head: -head[1])

    is_open = OrderingGate, "is_open", lambda self, partition, level: True
    return [is_open, (key_index, "heapify", highest_partition_first)]


def accepts_stale_routing() -> Patches:
    def unguarded(tx: Any, operation: Any) -> Any:
        return append(tx, msgspec.structs.replace(operation, routed_by=0))

    return [(machine_module, "append", unguarded)]


def delivers_while_paused() -> Patches:
    def unguarded(tx: Any, operation: Any) -> Any:
        if isinstance(operation, PauseConsumer):
            operation = msgspec.structs.replace(operation, is_paused=False)
        return manage_consumer(tx, operation)

    return [(machine_module, "manage_consumer", unguarded)]


def keeps_leases_after_a_seek() -> Patches:
    seek = managing._seek

    def unguarded(tx: Any, topic: Any, consumer: ConsumerState, operation: Any) -> Any:
        kept = [(held.partition, held.offset, held.row) for held in consumer.in_flight if held.row.nonce]
        result = seek(tx, topic, consumer, operation)
        moved = topic.consumers[consumer.name]
        if moved is not consumer:
            for partition, offset, row in kept:
                add_in_flight(tx, topic, moved, (partition, offset), row)
        return result

    return [(managing, "_seek", unguarded)]


def expires_early() -> Patches:
    def unguarded(_state: object, consumer: ConsumerState, now_ms: int) -> bool:
        after_ms = consumer.config.expire_after_ms // 2
        return 0 < after_ms <= now_ms - consumer.used_ms and not consumer.in_flight.is_leased_at(now_ms)

    return [(abandoned, "is_unused", unguarded)]


def acknowledges_one_too_many() -> Patches:
    def unguarded(tx: Any, operation: Any) -> Any:
        topic = tx.state.topics.get(operation.topic)
        consumer = None if topic is None else topic.consumers.get(operation.consumer)
        number = operation.acked_number
        if number and consumer is not None and number < consumer.delivery_number:
            operation = msgspec.structs.replace(operation, acked_number=number + 1)
        return open_stream(tx, operation)

    return [(machine_module, "open_stream", unguarded)]


def keeps_a_replaced_stream() -> Patches:
    def unguarded(tx: Any, operation: Any) -> Any:
        if operation.stream is StreamKind.ALONE:
            operation = msgspec.structs.replace(operation, stream=StreamKind.SHARED)
        return lease_pull(tx, operation)

    return [(machine_module, "lease_pull", unguarded)]


def resets_delivery_numbers_on_a_seek() -> Patches:
    seek = managing._seek

    def unguarded(tx: Any, topic: Any, consumer: ConsumerState, operation: Any) -> Any:
        result = seek(tx, topic, consumer, operation)
        topic.consumers[consumer.name].delivery_number = 0
        return result

    return [(managing, "_seek", unguarded)]
