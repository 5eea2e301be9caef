"""The operations on SQS queues, and the rules by which a queue's consumer differs from others."""
