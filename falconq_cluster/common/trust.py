"""Decides which certificates are trusted, for every TLS connection that FalconQ verifies.

A certificate authority (CA) is trusted because the user has named it: in a setting, in `SSL_CERT_FILE`, or by adding it
to the system's. Python and urllib3 would also demand RFC 5280's profile (`VERIFY_X509_STRICT`), which a CA from
`openssl req -x509` misses. Signatures, names, dates, and whether an issuer is a CA are checked without that flag too.
"""

import ssl
from pathlib import Path

from falconq_cluster.common.text import loading_pem_files

VERIFY_FLAGS = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""With a partial chain, an intermediate CA that the user has named is trusted without its root."""


def client_context(ca_file: Path | str | None) -> ssl.SSLContext:
    """Returns a context that trusts the CAs in the file, or the system's without one. Raises: OSError."""
    with loading_pem_files(ca_file):
        context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags = VERIFY_FLAGS
    return context
