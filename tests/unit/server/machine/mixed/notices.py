"""A naive model of the notices that `onFailure` asks for.

It requires this:

- A notice has the latest message of its job, and goes to the topic which that names.
- It comes only for a flow that has ended with a failure, and is not cancelled.
- A second one comes only after the flow has run again.
- A flow that has a dead letter to retry gets its notice, unless its topic can't take that. Only after a retry does it
  need another.
"""

import json

from falconq_cluster.server.machine.format.records import CAUSE, ON_FAILURE, iter_records, read_headers
from falconq_cluster.server.machine.stored_settings import Quotas
from tests.unit.server.machine.mixed.flows import first_of


class Notices:
    def __init__(self, topics, flows):
        self._topics, self._flows = topics, flows
        self._targets = {}
        """By first job, the topic that hears of its failure."""
        self._reported = set()
        """The first jobs that have a notice, and whose flows can't have run since."""
        self._told = set()
        """The first jobs that have had a notice since the last retry in their flows."""
        self.count = 0

    def accepted(self, tx, job, record, keep_ms):
        target = read_headers(record.headers).get(ON_FAILURE)
        self._targets.pop(job, None)
        if target is not None and keep_ms and tx.has_whole_flows:
            self._targets[job] = target
            self._flows.opened(tx, job)

    def may_run_again(self, job=None):
        """Notes a retry of this job, or without one, something that can revive any flow."""
        self._reported -= {first_of(job)} if job else self._reported
        self._told -= {first_of(job)} if job else set()

    def published(self, tx, append):
        record = next(iter_records(append.parts[0].records))
        named = json.loads(read_headers(record.headers)[CAUSE])["firstJob"]
        first = self._topics[named["topic"]].jobs[tuple(map(int, named["id"].split(".")))]
        what = f"the notice of {first.message}"
        assert append.topic == self._targets.get(first), f"{what} has gone to {append.topic}"
        assert (record.message, record.key) == (first.message.body, first.message.key), f"{what} has {record}"
        assert ON_FAILURE not in read_headers(record.headers), f"{what} would be reported in turn"
        assert not first.is_flow_cancelled, f"{what} reports a cancellation"
        assert not self._flows.is_running(tx, first), f"{what} comes while its flow runs"
        assert self._flows.may_have_failed(tx, first), f"{what} reports a success"
        assert first not in self._reported or self._flows.has_shards, f"{what} comes twice for one failure"
        self._reported.add(first)
        self._told.add(first)
        self.count += 1

    def check_none_is_missing(self, tx):
        """The consumers and the leader must have nothing left to do."""
        for first, name in self._targets.items():
            if first not in self._told and self._takes_notices(name) and self._flows.has_failed(tx, first):
                raise AssertionError(f"the flow of {first.message} has failed without a notice")

    def blocked(self):
        """Returns the first jobs whose notices may find no place, so that their flows stay until they are cancelled."""
        return [first for first, name in self._targets.items() if not self._takes_notices(name)]

    def _takes_notices(self, name):
        if name not in self._topics or self._flows.has_shards:
            return False
        state = self._topics[name].state
        has_limits = state.config.retention.bytes or state.config.retention.messages or state.quotas != Quotas()
        return not has_limits and not state.is_dead_letters
