"""Delayed messages: they wait in the store, and are released when they are due."""
