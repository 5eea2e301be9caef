"""A service that splits customers' documents into chunks, embeds those in batches, and has a person approve them."""

import uuid
from dataclasses import dataclass

from falconq_cluster.client import Handlers, Question, Queue, RejectMessage


@dataclass(frozen=True)
class Document:
    customer: str
    name: str
    text: str


@dataclass(frozen=True)
class Verdict:
    is_approved: bool


YES = Verdict(is_approved=True)


class Service:
    def __init__(self, client):
        name = f"docs{uuid.uuid4().hex}"
        self.client, self.handlers = client, Handlers()
        self.failures = Queue(f"{name}.failures", Document)
        self.uploads = Queue(
            name,
            Document,
            partition_key=lambda each: each.customer,
            unique_key=lambda each: each.name,
            on_failure=self.failures,
        )
        self.chunks = Queue(f"{name}.chunks", str, int)
        self.checks = Queue(f"{name}.checks", Document)
        self.reviews = Question(f"{name}.reviews", Document, Verdict, str, timeout_ms="5d")
        self.bad_words, self.batches, self.states = {"broken"}, [], []
        client.put_topic(self.chunks.name, {"workQueue": True, "maxDeliveries": 4, "retry": {"minMs": 0, "maxMs": 0}})
        self.handlers.on(self.uploads)(self.split)
        self.handlers.on(self.chunks, batch=64)(self.embed)
        self.handlers.on(self.checks)(self.ask)
        self.handlers.on(self.reviews)(self.decide)
        self.handlers.on(self.failures)(self.report)

    def split(self, job):
        self.chunks.forward(job, job.message.text.split())
        self.checks.set_final_job(job, job.message)

    def embed(self, jobs):
        words = [job.message for job in jobs]
        self.batches.append(({job.partition_key for job in jobs}, words))
        if self.bad_words.intersection(words):
            raise ValueError("the API has refused the call")
        return [RejectMessage("it is empty") if word == "-" else len(word) for word in words]

    def ask(self, job):
        assert list(job.step_results(int)) == [len(word) for word in job.message.text.split()]
        self.reviews.ask(job, job.message)

    def decide(self, job):
        verdict = self.reviews.answer_of(job)
        state = "timed out" if verdict is None else "approved" if verdict.is_approved else "rejected"
        self.states.append((job.partition_key, job.message.text, state))
        return state

    def report(self, job):
        self.states.append((job.partition_key, job.message.text, job.cause.failure))

    def upload(self, customer, name, text):
        return self.uploads.publish(self.client, Document(customer, name, text)).id

    def approve(self, name, customer=None):
        return self.reviews.answer(self.client, YES, to=self.uploads, unique_key=name, partition_key=customer)

    def progress(self, name, customer=None):
        return self.uploads.flow_progress(self.client, unique_key=name, partition_key=customer)

    def drain(self):
        """Runs all that is due, and returns the states that the handlers have recorded meanwhile."""
        self.handlers.drain(self.client)
        states, self.states = self.states, []
        return sorted(states)
