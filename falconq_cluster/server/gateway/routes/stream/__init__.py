"""A topic's stream, /v1/topics/{topic}/stream, which speaks the Durable Streams protocol."""
