"""Schedules, which publish a message at recurring times: their calendar, their messages and their requests."""
