"""Runs an application's handlers, and judges what they return or raise."""
