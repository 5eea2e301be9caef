"""Quotas and admission control: what a token or a topic may use of a node."""
