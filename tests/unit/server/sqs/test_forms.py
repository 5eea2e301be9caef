"""The forms of the query protocol."""

import pytest

from falconq_cluster.server.sqs.protocol.errors import AwsError
from falconq_cluster.server.sqs.protocol.query_protocol import read_form


def test_a_parameter_has_only_one_value():
    assert read_form(b"Action=ListQueues&Action=ListQueues") == {"Action": "ListQueues"}
    with pytest.raises(AwsError, match="'QueueNamePrefix' appears more than once"):
        read_form(b"Action=ListQueues&QueueNamePrefix=acme&QueueNamePrefix=birch")
