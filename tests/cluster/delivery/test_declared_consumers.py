"""A consumer that is declared does not expire unless its declaration says so, even if it had an expiry before."""

import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.main import app

WEEK_MS, HOUR_MS = 604_800_000, 3_600_000
APPLY = "apply -f - --yes"


@pytest.mark.parametrize(
    ("command", "settings", "expected"),
    [
        ("consumer set shop billing expireAfterMs=1h", "", HOUR_MS),
        ("consumer set shop billing leaseMs=1m", "", WEEK_MS),
        (APPLY, "{}", 0),
        (APPLY, "{expireAfterMs: 1h}", HOUR_MS),
    ],
)
def test_a_declaration_decides_the_expiry(falconq_client, command, settings, expected):
    falconq_client.publish("shop", 1)
    falconq_client.put_consumer("shop", "billing", {"expireAfterMs": WEEK_MS})
    result = CliRunner().invoke(app, command, input=f"topics: {{shop: {{consumers: {{billing: {settings}}}}}}}")
    assert result.exit_code == 0, result.output
    assert falconq_client.consumer("shop", "billing").expire_after_ms == expected
