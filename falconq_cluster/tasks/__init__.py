"""The brokers for Dramatiq and Taskiq, and the code that they share with the Celery transport."""
