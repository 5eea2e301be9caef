"""Routes for operators: the cluster, its members, its tokens, and what happens to it."""
