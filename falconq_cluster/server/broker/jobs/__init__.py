"""Jobs: their lookups and waits, their lists, the actions on a selection of them, and their workers."""
