"""Local faults have the strength that Chaos Mesh gives to the same file."""

import pytest

from chaos.faults.faults import bytes_per_second


@pytest.mark.parametrize("rate", ["1mbit", "1000kbit", "125kbps", "0.125Mbps", "125000bps"])
def test_bit_counts_bits_and_bps_counts_bytes(rate):
    assert bytes_per_second(rate) == 125_000


def test_a_rate_without_a_unit_is_refused():
    with pytest.raises(ValueError, match="not a rate"):
        bytes_per_second("100")
