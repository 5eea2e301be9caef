"""`make applications`: other people's software from the package index, each in its own environment, on real nodes.

The files have no `test_` in their names, so that no other suite collects them.
"""
