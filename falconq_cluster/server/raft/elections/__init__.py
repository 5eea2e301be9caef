"""When a member campaigns, how it votes, and how leadership is transferred."""
