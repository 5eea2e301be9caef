"""The errors that all AWS services have, and their counterparts among the broker's errors."""

from dataclasses import dataclass

from falconq_cluster.common.errors import FalconQError

SERVER_ERROR = 500
SHOWN_CHARS_MAX = 1024


@dataclass(frozen=True, slots=True)
class ErrorType:
    """One error of a service."""

    code: str
    """The Query protocol's code, which SDKs report in both protocols."""
    shape: str
    """The JSON protocol's type, by which SDKs choose the exception class."""
    status: int = 400
    native_code: str = "bad_request"
    """The code under which the node logs the error."""

    @property
    def fault(self) -> str:
        return "Sender" if self.status < SERVER_ERROR else "Receiver"


class AwsError(FalconQError):
    """A refusal with the error that the AWS service would respond with."""

    def __init__(self, kind: ErrorType, message: str) -> None:
        super().__init__(kind.native_code, message)
        self.kind = kind


INVALID_PARAMETER_VALUE = ErrorType("InvalidParameterValue", "InvalidParameterValueException")
MISSING_PARAMETER = ErrorType("MissingParameter", "MissingRequiredParameterException")
INVALID_ACTION = ErrorType("InvalidAction", "InvalidAction")
UNKNOWN_OPERATION = ErrorType("UnknownOperationException", "UnknownOperationException")
MISSING_ACTION = ErrorType("UnknownOperationException", "UnknownOperationException", 404, "route_not_found")
MALFORMED_QUERY = ErrorType("MalformedQueryString", "MalformedQueryString")
MALFORMED_JSON = ErrorType("SerializationException", "SerializationException")
MISSING_TOKEN = ErrorType("MissingAuthenticationToken", "MissingAuthenticationTokenException", 403, "unauthenticated")
INCOMPLETE_SIGNATURE = ErrorType("IncompleteSignature", "IncompleteSignatureException", 400, "unauthenticated")
UNKNOWN_KEY = ErrorType("InvalidClientTokenId", "UnrecognizedClientException", 403, "unauthenticated")
WRONG_SIGNATURE = ErrorType("SignatureDoesNotMatch", "InvalidSignatureException", 403, "unauthenticated")
ACCESS_DENIED = ErrorType("AccessDenied", "AccessDeniedException", 403, "forbidden")
REQUEST_TIMEOUT = ErrorType("RequestTimeout", "RequestTimeout", 408)
REQUEST_TOO_LARGE = ErrorType("RequestEntityTooLarge", "RequestEntityTooLargeException", 413)
THROTTLED = ErrorType("RequestThrottled", "RequestThrottled", 403)
INTERNAL_FAILURE = ErrorType("InternalFailure", "InternalFailure", 500)
UNAVAILABLE = ErrorType("ServiceUnavailable", "ServiceUnavailable", 503)

_BY_STATUS = {
    401: UNKNOWN_KEY,
    403: ACCESS_DENIED,
    408: REQUEST_TIMEOUT,
    413: REQUEST_TOO_LARGE,
    429: THROTTLED,
    500: INTERNAL_FAILURE,
    503: UNAVAILABLE,
    504: UNAVAILABLE,
}


def type_of_status(status: int) -> ErrorType:
    """Returns the AWS error to which SDKs react in the same way as native clients react to this HTTP status."""
    return _BY_STATUS.get(status, INVALID_PARAMETER_VALUE)


def invalid(message: str) -> AwsError:
    return AwsError(INVALID_PARAMETER_VALUE, message)


def invalid_value(parameter: str, value: object, reason: str) -> AwsError:
    return invalid(f"Value {shown(value)} for parameter {parameter} is invalid. Reason: {reason}")


def missing(parameter: str) -> AwsError:
    return AwsError(MISSING_PARAMETER, f"The request must contain the parameter {parameter}.")


def shown(value: object) -> str:
    """Returns the value without quotes, as AWS repeats it in an error, but printable and of limited length."""
    text = str(value)
    start = "".join(char if char.isprintable() else "\ufffd" for char in text[:SHOWN_CHARS_MAX])
    return start if len(text) <= SHOWN_CHARS_MAX else start + "…"
