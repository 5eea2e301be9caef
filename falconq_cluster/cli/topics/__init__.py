"""The commands that declare and change topics, consumers, limits and schedules."""
