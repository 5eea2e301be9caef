"""Brokers for task libraries, and what they share with the one for Celery; see docs/tasks.md."""
