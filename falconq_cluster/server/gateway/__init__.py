"""The HTTP gateway, which is the only layer that imports aiohttp.web."""
