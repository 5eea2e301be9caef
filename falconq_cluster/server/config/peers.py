"""Parses the list of a cluster's members. Every error quotes the refused value."""

from falconq_cluster.common.addresses import Address, check_name

MEMBER_COUNT_MAX = 7
"""Each acknowledgement waits for a majority, so more members cost speed."""


def parse_peers(text: str) -> dict[str, Address]:
    """Reads `n1=HOST:PORT,n2=HOST:PORT`. Raises ValueError."""
    peers: dict[str, Address] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, address = part.partition("=")
        if not equals:
            raise ValueError(f"'{part}' is not NAME=HOST:PORT")
        name = check_name(name.strip())
        if name in peers:
            raise ValueError(f"'{name}' is listed twice")
        peers[name] = Address.parse(address)
        if peers[name].port == 0:
            raise ValueError(f"'{part}' has port 0, which others can't connect to")
        twin = next((other for other in peers if other != name and peers[other] == peers[name]), None)
        if twin is not None:
            raise ValueError(f"'{twin}' and '{name}' have the same address, {peers[name]}: give each member its own")
    if len(peers) > MEMBER_COUNT_MAX:
        raise ValueError(f"there are {len(peers)} members, but at most {MEMBER_COUNT_MAX} are supported")
    return peers
