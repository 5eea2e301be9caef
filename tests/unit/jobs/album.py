"""The flow that the tests use, in memory and on real nodes."""

import urllib3

from falconq_cluster.client import Client
from falconq_cluster.client.errors import MessageNotFound
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADMIN = "the-admin-token-of-these-tests"
DELAYED_MAX = 50
SETTINGS = {"admin_token": ADMIN, "job_steps_max": 50, "flow_steps_max": 1000, "delayed_per_topic_max": DELAYED_MAX}
LEASE_MS = 600_000
RESULT = "x" * 60_000


class Album:
    """Three work queues: a job of `albums` forwards to `photos`, and names a final job in `zips`."""

    def __init__(self, urls, name):
        self.urls = urls
        self.client = Client(self.urls, token=ADMIN, timeout_s=DEADLINE_SECONDS)
        self.topics = self.albums, self.photos, self.zips = name, f"{name}.photos", f"{name}.zips"
        for topic in self.topics:
            self.client.put_topic(topic, {"workQueue": True, "partitions": 4, "retry": {"minMs": 0, "maxMs": 0}})
            self.client.put_consumer(topic, "c")

    def as_token(self, *roles):
        return Client(
            self.urls, token=self.client.create_token(f"{self.albums}-{len(self.client.tokens())}", roles).token
        )

    def brief_client(self):
        """Returns a client that soon gives up a write for which there is no room."""
        return Client(self.urls, token=ADMIN, timeout_s=10)

    def as_worker(self, quotas):
        roles = [f"publish:{self.albums}*", f"consume:{self.albums}*"]
        self.token = self.client.create_token(f"{self.albums}-w", roles, quotas=quotas).token
        return Client(self.urls, token=self.token, timeout_s=DEADLINE_SECONDS)

    def post_forward(self, job, topic=None):
        """Sends a forward with a final job once, with the token of `as_worker`, and returns the response."""
        body = {"ack": [job.lease.id], "topic": topic or self.photos, "messages": [{"message": 0}]}
        body["finalJob"] = {"topic": topic or self.photos, "job": {"message": "z" * 9000}}
        return self.post(f"{self.albums}/consumers/c/forward", body)

    def post(self, path, body, headers=None):
        url = f"{self.urls[0]}/v1/topics/{path}"
        return urllib3.request(
            "POST",
            url,
            json=body,
            headers={"Authorization": f"Bearer {self.token}", **(headers or {})},
            retries=False,
            timeout=DEADLINE_SECONDS,
        )

    def get(self, path, token=ADMIN):
        headers = {"Authorization": f"Bearer {token}"}
        return urllib3.request("GET", f"{self.urls[0]}/v1/topics/{path}", headers=headers).json()

    def cancel(self, album):
        wait_for("it has taken effect", lambda: self.client.cancel_flow(self.albums, album).cancellation == "effective")

    def take(self, topic, count=1):
        """Returns this many jobs, sorted by their messages."""
        jobs = []
        while len(jobs) < count:
            found = self.client.pull(topic, "c", count=count - len(jobs), lease_ms=LEASE_MS, wait_ms=20_000)
            assert found, f"{topic} has only {jobs}"
            jobs += found
        return sorted(jobs, key=lambda job: repr(job.message))

    def forward(self, topic, job, photos, **more):
        return self.client.forward(topic, "c", [job.lease.id], self.photos, photos, **more)

    def begin(self, photos, keep="1h", key="acme", **more):
        """Publishes an album, forwards its photos with a final job, and returns its id."""
        published = self.client.publish(self.albums, "album", keep_outcome_ms=keep, partition_key=key)
        self.forward(self.albums, *self.take(self.albums), photos, final_job=(self.zips, "zip"), **more)
        return published.id

    def complete(self, *jobs):
        for job in jobs:
            job.ack(result=job.message)

    def final_status(self, album):
        return self.client.job(self.zips, self.client.job(self.albums, album).final_job.id).status

    def run_final(self, consumer=None):
        """Lets a worker run the final job once it is due. Returns what that has read, or the error that it got."""
        seen, worker = [], self.client.worker(self.zips, "c")

        @worker.handler
        def read(job):
            try:
                seen.append(list(job.step_results(consumer=consumer)))
            except Exception as error:  # noqa: BLE001 (the test looks at it)
                seen.append(error)

        wait_for("the final job has run", worker.drain)
        [outcome] = seen
        return outcome

    def counts(self, album):
        return [
            (each.total, each.succeeded, each.failed) for each in self.client.flow_progress(self.albums, album).stages
        ]

    def dead_letters(self):
        return [letter for topic in self.topics for letter in self.client.dead_letters(topic).dead_letters]


def is_forgotten(client, topic, job):
    try:
        client.job(topic, job)
    except MessageNotFound:
        return True
    return False
