"""The brokers for Dramatiq and Taskiq, the backend for Django's Tasks, and the code that they share with Celery's."""
