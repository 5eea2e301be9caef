"""Tells the idempotency keys that our clients generate from those that a program has chosen.

A generated key covers the retries of one call, so a topic remembers it for minutes. A chosen key stands for an event,
which a failing job may publish again for hours, so a topic remembers it for a day. The mark is part of the key, and
thus reaches the state machine by every route, and stays on a key that a program takes from an error and sends again.

`clients/typescript/src/transport.ts` and the dashboard's `forms.js` have the same prefix.
"""

GENERATED_KEY_PREFIX = "auto~"
"""Stored journals depend on this value, so it never changes."""
