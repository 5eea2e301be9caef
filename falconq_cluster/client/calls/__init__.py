"""The requests that the client can make, by subject. Each function builds one `Call`."""
