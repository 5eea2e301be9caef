"""Routes of consumers: pulls, leases, event streams, dead letters."""
