"""Support for the tests of applications. Enable it with `pytest_plugins = ["falconq_cluster.testing"]`.

docs/guides/testing.md shows how to use it. The next word keeps pytest from warning if a `conftest.py` imports this
package before it names it as a plugin: PYTEST_DONT_REWRITE
"""

from falconq_cluster.testing.fixtures import (
    falconq_async_client,
    falconq_client,
    falconq_client_with,
    falconq_node,
    falconq_secure_node,
    falconq_sqs_url,
    falconq_url,
    pytest_configure,
    pytest_terminal_summary,
)
from falconq_cluster.testing.flows import drain_flow, drain_flow_async
from falconq_cluster.testing.jobs import as_result, make_job
from falconq_cluster.testing.node import NodeAddresses
from falconq_cluster.testing.outbox import drain_outbox

__all__ = (
    "NodeAddresses",
    "as_result",
    "drain_flow",
    "drain_flow_async",
    "drain_outbox",
    "falconq_async_client",
    "falconq_client",
    "falconq_client_with",
    "falconq_node",
    "falconq_secure_node",
    "falconq_sqs_url",
    "falconq_url",
    "make_job",
    "pytest_configure",
    "pytest_terminal_summary",
)
