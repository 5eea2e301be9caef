"""One run of a worker, whose parts pull jobs, hand them to the handlers and settle them."""
