"""The commands that run, show and retry jobs and dead letters."""
