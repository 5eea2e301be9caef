"""The rule for room (machine/room.py) at the node that proposes: tokens' quotas, low disks, and who waits."""
