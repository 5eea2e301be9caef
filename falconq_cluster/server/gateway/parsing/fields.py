"""Validators that many routes share: names, attempts and media types."""

from falconq_cluster.common.addresses import NAME_PATTERN
from falconq_cluster.common.errors import FalconQError, bad_field, quoted
from falconq_cluster.server.machine.delivery.repeated_pulls import DIGITS_MAX, is_number

FORM = "application/x-www-form-urlencoded"
CURL_SAYS_FORM = "; curl -d sends a form's type unless -H names another"


def read_name(value: str, field: str) -> str:
    """A topic's or consumer's name. Raises: bad_request."""
    if NAME_PATTERN.fullmatch(value) is None:
        raise bad_field(
            field,
            f"{field} is {quoted(value)}; a name has 1 to 200 of A-Z a-z 0-9 . _ - and does not start with . or -",
        )
    return value


def read_attempt(attempt: str | None, worker: str | None) -> tuple[str, str]:
    """Validates (attempt, worker); an absent one becomes "". Raises: bad_request."""
    if attempt is not None:
        read_name(attempt, "attempt")
    if worker is None:
        return attempt or "", ""
    read_name(worker, "worker")
    if attempt is None:
        raise bad_field("worker", "there is a 'worker' and no 'attempt'; give both, or none of them")
    if not is_number(attempt):
        text = f"with a 'worker', it is a whole number of up to {DIGITS_MAX} digits, larger for each new attempt"
        raise bad_field("attempt", f"'attempt' is {quoted(attempt)}; {text}")
    return attempt, worker


def media_type(value: str) -> str:
    """A Content-Type without its parameters."""
    return value.partition(";")[0].strip().lower()


def check_encoding(encoding: str | None) -> None:
    """Raises: unsupported_media_type when the body is compressed."""
    if encoding is not None and encoding.strip().lower() != "identity":
        message = f"Content-Encoding is {quoted(encoding)}; send the body without compression"
        raise FalconQError("unsupported_media_type", message)


def check_content_type(value: str | None, encoding: str | None) -> None:
    """Raises: unsupported_media_type when the body isn't plain JSON in UTF-8."""
    check_encoding(encoding)
    if value is None or value == "application/json":
        return
    kind, *parameters = (part.strip().lower() for part in value.split(";"))
    charsets = [part.partition("=")[2].strip('"') for part in parameters if part.startswith("charset=")]
    if kind != "application/json" or any(charset not in ("utf-8", "utf8") for charset in charsets):
        message = f"Content-Type is {quoted(value)}; send JSON in UTF-8 with 'Content-Type: application/json'"
        raise FalconQError("unsupported_media_type", message + (CURL_SAYS_FORM if kind == FORM else ""))
