"""Pulling, holding and settling leases. The adapters of the task libraries use these modules too."""
