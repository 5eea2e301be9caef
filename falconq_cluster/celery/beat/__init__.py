"""Translates the entries of Celery's `beat_schedule`, for celery/schedules.py."""
