"""The `falconq` command.

Commands import the client and the node inside their functions, so that each starts without loading what it doesn't use.
"""
