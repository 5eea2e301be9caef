"""Large answers are compressed for those who say that they can read it, and for nobody else."""

import base64
import gzip
import random

import aiohttp
import pytest

from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.http.compression import LOOP_BYTES_MAX, accepts_gzip, compressed
from tests.unit.server.gateway.rig import Rig

PEEK = "/topic/orders/peek?batch=100"


@pytest.mark.parametrize(
    ("accept", "is_accepted"),
    [
        ("", False),
        ("gzip", True),
        ("deflate, GZIP;q=0.5", True),
        ("gzip;q=0", False),
        ("gzip; q=0.000, *", False),
        ("*", True),
        ("*;q=0", False),
        ("br", False),
        ("identity", False),
    ],
)
def test_a_client_says_whether_it_reads_gzip(accept: str, is_accepted: bool) -> None:
    assert accepts_gzip(accept) is is_accepted


async def raw(rig: Rig, path: str, accept: str) -> tuple[bytes, str | None, int]:
    """(body as it was sent, its encoding, its declared length)."""
    async with (
        aiohttp.ClientSession(auto_decompress=False) as session,
        session.get(rig.url + path, headers={"Accept-Encoding": accept}) as response,
    ):
        return await response.read(), response.headers.get("Content-Encoding"), int(response.headers["Content-Length"])


async def test_an_answer_from_a_kibibyte_on_is_the_same_once_unpacked(rig: Rig) -> None:
    rig.service.store(count=100)
    plain, encoding, _ = await raw(rig, PEEK, "identity")
    assert encoding is None
    packed, encoding, length = await raw(rig, PEEK, "gzip")
    assert (encoding, length) == ("gzip", len(packed))
    assert gzip.decompress(packed) == plain
    assert len(packed) < len(plain) / 5


async def test_a_small_answer_stays_as_it_is(rig: Rig) -> None:
    assert (await raw(rig, "/topics", "gzip"))[:2] == (b'{"topics":["a","b","orders"]}\n', None)


async def test_what_is_too_large_for_the_loop_is_the_same_too() -> None:
    body = b"falcon" * LOOP_BYTES_MAX
    answer = await compressed(Response(body), "gzip")
    assert gzip.decompress(answer.body) == body


@pytest.mark.parametrize(
    "answer", [Response(b"x" * 5000, headers={"ETag": '"1"'}), Response(b"x" * 5000, content_type="image/png")]
)
async def test_a_body_of_a_strong_tag_or_of_no_text_stays_as_it_is(answer: Response) -> None:
    assert await compressed(answer, "gzip") is answer


async def test_a_large_response_that_would_hardly_shrink_stays_as_it_is() -> None:
    body = b'{"message":"%b"}' % base64.b64encode(random.Random(0).randbytes(100_000))
    response = await compressed(Response(body), "gzip")
    assert (response.body, response.headers) == (body, {"Vary": "Accept-Encoding"})
