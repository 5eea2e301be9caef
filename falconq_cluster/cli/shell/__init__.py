"""What all commands share: their options, their output and the connection to a cluster."""
