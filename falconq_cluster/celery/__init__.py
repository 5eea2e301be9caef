"""The Celery transport. Importing this package registers `falconq://` with kombu; see docs/clients/celery.md.

Kombu imports it in every Celery program while kombu itself is loading, so it imports nothing but the table of aliases.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.update(dict.fromkeys(("falconq", "falconqs"), "falconq_cluster.celery.transport.transport:Transport"))

NO_SERIALIZER = (None, None, "application/x-falconq")
"""Kombu has entry points for serializers but none for transports. pyproject.toml names this empty serializer only to
make kombu import this module."""
