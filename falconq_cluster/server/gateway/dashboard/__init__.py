"""The dashboard: its routes, and in static/ the page, scripts and style sheet, which need no build step."""
