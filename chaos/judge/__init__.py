"""The judge checks a recorded history against the cluster's guarantees. Start reading at `judge.py`."""
