"""Certificate authorities and certificates that live as long as a test."""

from pathlib import Path

import trustme

from falconq_cluster.server.tls import TlsFiles


class Authority:
    """One that signs certificates."""

    def __init__(self) -> None:
        self._ca = trustme.CA()

    @property
    def pem(self) -> bytes:
        return self._ca.cert_pem.bytes()

    def write(self, directory: Path, *names: str, trusted: bytes | None = None) -> TlsFiles:
        """A certificate for these names, in place of the one that `directory` may have; written like a rotation."""
        directory.mkdir(exist_ok=True)
        made = self._ca.issue_cert(*names)
        chain = b"".join(part.bytes() for part in made.cert_chain_pems)
        contents = {"tls.crt": chain, "tls.key": made.private_key_pem.bytes(), "ca.crt": trusted or self.pem}
        for name, content in contents.items():
            (directory / f"{name}.new").write_bytes(content)
            (directory / f"{name}.new").replace(directory / name)
        return TlsFiles(directory / "tls.crt", directory / "tls.key", directory / "ca.crt")
