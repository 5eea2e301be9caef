"""One member of a cluster: its assembly, and its reports about itself."""
