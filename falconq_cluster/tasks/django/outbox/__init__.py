"""The app whose migration creates the outbox's table.

It is an app of its own, so that projects without an outbox get no migration.
"""
