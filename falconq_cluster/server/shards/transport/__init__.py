"""Connections to other shards, and the calls that they carry."""
