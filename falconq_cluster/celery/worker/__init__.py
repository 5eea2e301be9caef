"""The changes to a Celery worker, which celery/patches.py lists. Programs that only send tasks never import them."""
