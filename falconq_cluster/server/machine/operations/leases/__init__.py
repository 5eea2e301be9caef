"""The operations that grant and settle leases, including forwards and an operator's actions on single jobs."""
