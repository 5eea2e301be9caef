"""A producer numbers 1,000 payments, so that each is stored once whichever nodes die."""

from nodes import send

for number in range(1, 1001):
    payment = {"message": {"payment": number}, "producer": {"id": "till-4", "sequence": number}}
    send("POST", "/v1/topics/takings/messages", payment)

stored, start = [], "offset:0"
while start:
    page = send("GET", f"/v1/topics/takings/messages?from={start}&max=1000&consistency=linearizable")
    stored += [message["message"]["payment"] for message in page["messages"]]
    start = page["next"]
print("each once and in order:", stored == list(range(1, 1001)))
