"""Whole stores: transfer to a member that lags too far, backup and restore."""
