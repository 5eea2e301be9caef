"""Producers, which publish many messages in few requests."""
