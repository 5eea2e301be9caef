"""Six workers book the entries of eight accounts, each account in order, although some bookings fail."""

import random
from collections import defaultdict
from threading import Thread

from nodes import send, settle

CONSUMER = "/v1/topics/entries/consumers/ledger"
booked = defaultdict(list)


def work():
    while response := send("POST", f"{CONSUMER}/pull", {"max": 5, "waitMs": 3000}):
        for delivery in response["deliveries"]:
            entry, lease = delivery["message"], delivery["lease"]["id"]
            if random.random() < 0.05:
                settle(CONSUMER, {"nack": [{"id": lease, "delayMs": 50}]})
            else:
                booked[entry["account"]].append(entry["number"])
                settle(CONSUMER, {"ack": [lease]})


send("PUT", "/v1/topics/entries", {"partitions": 4})
send("PUT", CONSUMER, {"ordering": "key"})
entries = [{"account": number % 8, "number": number // 8} for number in range(160)]
batch = [{"message": entry, "partitionKey": f"account {entry['account']}"} for entry in entries]
# An atomic batch succeeds or fails as a whole. In any other, each result must be checked.
send("POST", "/v1/topics/entries/messages:batch?atomic=true", batch, key="entries-of-today")
workers = [Thread(target=work) for _ in range(6)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
print("each account in order:", all(numbers == list(range(20)) for numbers in booked.values()), len(booked))
