"""How a call reaches a node: which one is asked, over what, and when again."""
