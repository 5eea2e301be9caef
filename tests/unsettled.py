"""Lists what a consumer has delivered and not settled, wherever the machine keeps it."""

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.format.row_codec import decode_row


def all_unsettled(views, topic_name, name):
    """Returns the consumer's messages in memory, followed by its stored retries."""
    machine = views._machine
    topic = machine.state.topics[topic_name]
    consumer = topic.consumers[name]
    found = list(consumer.in_flight)
    for key, value in machine.reader.scan(*keys.consumer_range(keys.RETRY, topic.number, consumer.number)):
        partition, _, offset = keys.read_retry_key(key)
        found.append(consumer.in_flight.outside(partition, offset, decode_row(value, InFlightRow)))
    return found
