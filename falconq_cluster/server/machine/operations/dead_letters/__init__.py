"""Dead letters: kept with their reasons, and moved back."""
