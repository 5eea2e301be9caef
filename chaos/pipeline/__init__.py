"""A pipeline of real workers that is filled up to a limit, and must then drain. Start reading at `run.py`."""
