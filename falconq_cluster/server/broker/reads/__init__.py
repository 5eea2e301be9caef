"""Fresh and linearizable reads."""
