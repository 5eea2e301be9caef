"""`python -m falconq_cluster` is the `falconq` command."""

from falconq_cluster.cli.entry import main

main()
