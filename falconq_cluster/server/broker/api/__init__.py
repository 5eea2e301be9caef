"""Requests and results between gateway and broker, with the field meanings of the HTTP contract.

Rules:
- A request carries its deadline in `Clock.monotonic_ms`.
- Names and numbers are valid: the gateway has checked everything that does not depend on the topic.
- Errors are raised as `FalconQError`, never returned in a field.
"""
