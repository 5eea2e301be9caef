"""The Amazon SQS endpoint. It translates requests into the broker's publishes, pulls and queue operations."""
