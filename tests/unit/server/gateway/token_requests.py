"""Requests with and without a token."""

import json
from typing import Any

from tests.unit.server.gateway.rig import Rig

SECRET = "a-secret-of-an-administrator"
ADMIN = {"Authorization": f"Bearer {SECRET}"}
Ask = tuple[str, str, Any]


async def asked(rig: Rig, method: str, path: str, headers: dict[str, str], body: Any = None) -> tuple[int, Any]:
    async with rig.session.request(method, rig.url + path, json=body, headers=headers) as response:
        if response.status == 401:
            assert response.headers["WWW-Authenticate"] == "Bearer"
        text = await response.text()
        return response.status, json.loads(text) if response.content_type.endswith("json") else text


async def status(rig: Rig, ask: Ask, headers: dict[str, str]) -> int:
    return (await asked(rig, ask[0], ask[1], headers, ask[2]))[0]
