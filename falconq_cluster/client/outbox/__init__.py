"""The rows and the statement with which an application writes to its outbox."""
