"""An age limit that looks like a size gets a warning, wherever it is written."""
