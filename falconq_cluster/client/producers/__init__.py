"""Producers: many messages in few requests."""
