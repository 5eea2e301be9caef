"""The local cluster under test: its namespaces, processes, stores and resource use."""
