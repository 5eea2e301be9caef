"""Celery's result backend for `result_backend = "falconq://…"`; see docs/clients/celery.md."""
