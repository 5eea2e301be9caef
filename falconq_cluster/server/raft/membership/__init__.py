"""Which members' votes and acknowledgements count."""
