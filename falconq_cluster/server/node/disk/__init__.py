"""Looks after a node's data: its room, its checks and its repair, also while the node is stopped."""
