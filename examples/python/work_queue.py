"""Four workers share 20 jobs. One job always fails, one is rejected, and one is delayed."""

from threading import Thread

from nodes import send, settle

CONSUMER = "/v1/topics/chores/consumers/builder"
done = []


def work():
    while response := send("POST", f"{CONSUMER}/pull", {"max": 5, "waitMs": 5000}):
        result = {"ack": [], "nack": [], "reject": []}
        for delivery in response["deliveries"]:
            job, lease = delivery["message"], delivery["lease"]["id"]
            if job == 7:
                result["nack"].append({"id": lease})
            elif job == 13:
                result["reject"].append({"id": lease, "reason": "no such branch"})
            else:
                done.append(job)
                result["ack"].append(lease)
        settle(CONSUMER, result)


send("PUT", "/v1/topics/chores", {"maxDeliveries": 3, "retry": {"minMs": 100, "maxMs": 1000, "factor": 2}})
for job in range(20):
    send("POST", "/v1/topics/chores/messages", {"message": job}, key=f"job-{job}")
send("POST", "/v1/topics/chores/messages", {"message": "later", "delayMs": 2000}, key="job-for-later")
workers = [Thread(target=work) for _ in range(4)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
print(len(done), "jobs are done")
for letter in send("GET", "/v1/topics/chores/dead-letters")["deadLetters"]:
    print("dead:", letter["message"], "after", letter["deliveryCount"], "deliveries")
