"""The small modules that nodes and applications share. They import only each other."""
