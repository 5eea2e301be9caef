"""Certificate authorities and certificates that live as long as a test."""

import subprocess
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


class OpensslAuthority:
    """A CA made with OpenSSL's defaults, as most tutorials make one. It has no key usage, which RFC 5280 demands."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory
        self.ca_file = directory / "ca.crt"
        self._openssl("req -x509 -newkey rsa:2048 -nodes -subj /CN=Example -keyout ca.key -out ca.crt")

    def issue(self, name: str) -> TlsFiles:
        """Returns a certificate for this DNS name and for 127.0.0.1."""
        directory = self._directory
        (directory / "names").write_text(f"subjectAltName = DNS:{name}, IP:127.0.0.1\n")
        self._openssl(f"req -newkey rsa:2048 -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr")
        self._openssl(f"x509 -req -in {name}.csr -CA ca.crt -CAkey ca.key -extfile names -out {name}.crt")
        return TlsFiles(directory / f"{name}.crt", directory / f"{name}.key", self.ca_file)

    def _openssl(self, arguments: str) -> None:
        subprocess.run(["openssl", *arguments.split()], cwd=self._directory, check=True, capture_output=True)
