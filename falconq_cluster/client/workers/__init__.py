"""Workers: they pull messages, run a handler for each, and settle them."""
