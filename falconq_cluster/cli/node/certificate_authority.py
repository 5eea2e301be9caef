"""Creates, signs and reads certificates with the library `cryptography`.

A key file is readable only by its owner from the moment it is created. Existing files are replaced only on request, and
then atomically. Only a node's certificate has host names. Nodes identify each other by them, so a client can't pose as
a node.
"""

import ipaddress
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from falconq_cluster.common.text import read_text

AUTHORITY = "ca"
EARLIER = timedelta(hours=1)
"""Certificates are backdated by this much, because clocks differ."""
KEY_MODE, CERTIFICATE_MODE = 0o600, 0o644


@dataclass(frozen=True, slots=True)
class Shown:
    """The fields of a certificate that `falconq certs show` prints."""

    subject: str
    names: tuple[str, ...]
    issuer: str
    expires: datetime
    good_for: str


def create_authority(directory: Path, *, days: int, replaces: bool) -> Path:
    """Writes `ca.crt` and `ca.key`, and returns the path of the former. Raises OSError, such as FileExistsError."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "FalconQ authority")])
    builder = _builder(name, name, key.public_key(), key.public_key(), days)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_usage(is_authority=True), critical=True)
    return _write(directory, AUTHORITY, key, builder.sign(key, hashes.SHA256()), replaces=replaces)


def issue(
    directory: Path, name: str, hosts: Sequence[str], *, is_client: bool, days: int, replaces: bool
) -> tuple[Path, datetime]:
    """Writes a certificate signed by the directory's authority, and returns its path and expiry.

    It never outlives the authority. Raises OSError, or ValueError if the authority's files are invalid.
    """
    # The file holds two certificates while the authority is being rotated.
    trusted = x509.load_pem_x509_certificates(_read(directory / f"{AUTHORITY}.crt"))
    try:
        signing = serialization.load_pem_private_key(_read(directory / f"{AUTHORITY}.key"), None)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{directory / AUTHORITY}.key is not an unencrypted PEM key") from error
    authority = next((each for each in trusted if each.public_key() == signing.public_key()), None)
    if not isinstance(signing, ec.EllipticCurvePrivateKey) or authority is None:
        raise ValueError(f"{directory / AUTHORITY}.key is not the key of {AUTHORITY}.crt")
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    builder = _builder(subject, authority.subject, key.public_key(), signing.public_key(), days, authority)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_usage(is_authority=False), critical=True)
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if not is_client:
        purposes.insert(0, ExtendedKeyUsageOID.SERVER_AUTH)
        names = [_general_name(host) for host in dict.fromkeys((name, *hosts))]
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    made = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False).sign(signing, hashes.SHA256())
    return _write(directory, name, key, made, replaces=replaces), made.not_valid_after_utc


def read_certificates(file: Path) -> Iterator[Shown]:
    """Yields all certificates of a PEM file. Raises OSError or ValueError."""
    pem = _read(file)
    try:
        found = x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise ValueError(f"{file} has no certificate in PEM form") from error
    for each in found:
        yield Shown(
            subject=each.subject.rfc4514_string(),
            names=_names(each),
            issuer=each.issuer.rfc4514_string(),
            expires=each.not_valid_after_utc,
            good_for=_good_for(each),
        )


def names_in(file: Path) -> set[str]:
    """Returns the hosts of a node's certificate, and none if the file is missing or can't be read."""
    try:
        return set(next(read_certificates(file)).names)
    except OSError, ValueError:
        return set()


def _read(file: Path) -> bytes:
    return read_text(file).encode()


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    signing: ec.EllipticCurvePublicKey,
    days: int,
    authority: x509.Certificate | None = None,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    ends = now + timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - EARLIER)
        .not_valid_after(ends if authority is None else min(ends, authority.not_valid_after_utc))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signing), critical=False)
    )


def _usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _names(certificate: x509.Certificate) -> tuple[str, ...]:
    try:
        found = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(str(each.value) for each in found)


def _good_for(certificate: x509.Certificate) -> str:
    extensions = certificate.extensions
    try:
        if extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            return "signing the certificates of others"
    except x509.ExtensionNotFound:
        pass
    try:
        purposes = set(extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        purposes = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}  # Any use is allowed.
    is_server, is_client = ExtendedKeyUsageOID.SERVER_AUTH in purposes, ExtendedKeyUsageOID.CLIENT_AUTH in purposes
    if is_server:
        return "a node: clients and other nodes" if is_client else "serving clients, not for connections between nodes"
    return "a client" if is_client else "neither nodes nor clients"


def _write(
    directory: Path, name: str, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate, *, replaces: bool
) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    files = directory / f"{name}.key", directory / f"{name}.crt"
    if not replaces:
        for file in files:
            if file.exists():
                raise FileExistsError(f"{file} exists")
    encoding = serialization.Encoding.PEM
    private = key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    _put(files[0], private, KEY_MODE, replaces=replaces)
    _put(files[1], certificate.public_bytes(encoding), CERTIFICATE_MODE, replaces=replaces)
    return files[1]


def _put(file: Path, content: bytes, mode: int, *, replaces: bool) -> None:
    written = file.with_name(f"{file.name}.new") if replaces else file
    if replaces:
        written.unlink(missing_ok=True)
    with open(written, "xb", opener=lambda path, flags: os.open(path, flags, mode)) as opened:
        opened.write(content)
    written.replace(file)
