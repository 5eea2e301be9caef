"""Requests that Celery's transport postpones while their queue is unavailable."""

from unittest.mock import Mock

from falconq_cluster.celery.transport.outages import Postponed, Unavailable
from tests.cluster.support.waiting import wait_for


def test_a_postponed_request_that_fails_unexpectedly_does_not_block_its_queue(caplog):
    postponed, later = Postponed(), Mock()
    assert not postponed.run("q", Mock(side_effect=[Unavailable("no node responds"), ValueError("unreadable")]), 1)
    postponed.run("q", later, 1)
    wait_for("the queue is available", lambda: "q" not in postponed)
    assert later.call_count == 1
    assert "unreadable" in caplog.text
