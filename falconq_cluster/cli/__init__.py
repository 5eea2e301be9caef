"""The `falconq` command line. This file imports nothing, so that `falconq serve` starts fast."""
