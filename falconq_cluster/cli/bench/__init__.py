"""What `falconq bench` measures with; docs/clients/cli.md shows how it is used."""
