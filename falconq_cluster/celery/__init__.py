"""The Celery broker: importing this makes `falconq://` known to kombu, and so to Celery; see docs/celery.md.

Rules:
- Kombu imports it while it loads itself, in every Celery program, so it imports nothing but kombu's table of names.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.update(dict.fromkeys(("falconq", "falconqs"), "falconq_cluster.celery.transport:Transport"))

NO_SERIALIZER = (None, None, "application/x-falconq")
"""Kombu has entry points for serializers and none for transports. This one, without encoder and decoder, is named in
pyproject.toml only so that kombu imports this module."""
