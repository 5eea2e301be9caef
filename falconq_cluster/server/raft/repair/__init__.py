"""The repair of a damaged store from the other members (P27)."""
