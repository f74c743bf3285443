from __future__ import annotations

import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from rolecall.wire.transport.certificates import check_own_certificate, read_certificate
from rolecall.wire.transport.identity import TlsFiles, tls_context

Rolecall = Callable[..., Any]


@pytest.fixture
def folder(tmp_path: Path, rolecall: Rolecall) -> Path:
    """Return a directory with an authority."""
    assert rolecall("certs", "init", "--dir", str(tmp_path / "certs")).code == 0
    return tmp_path / "certs"


def test_certificates_are_what_nodes_ask_for(folder: Path, rolecall: Rolecall) -> None:
    done = rolecall("certs", "issue", "conductor", "edge[1-2]", "--dir", str(folder))
    assert done.code == 0
    for node in ("conductor", "edge1", "edge2"):
        check_own_certificate(TlsFiles.in_directory(folder, node), node)
        assert str(folder / f"{node}.pem") in done.out


def test_private_keys_are_for_their_owner_only(folder: Path, rolecall: Rolecall) -> None:
    rolecall("certs", "issue", "edge", "--dir", str(folder))
    assert {stat.S_IMODE(key.stat().st_mode) for key in folder.glob("*.key")} == {0o600}
    assert len(list(folder.glob("*.key"))) == 2


def test_nothing_is_overwritten(folder: Path, rolecall: Rolecall) -> None:
    assert rolecall("certs", "issue", "edge", "--dir", str(folder)).code == 0
    before = {path: path.read_bytes() for path in folder.iterdir()}
    for command, named in ((("init",), "ca.pem"), (("issue", "edge"), "edge.pem")):
        done = rolecall("certs", *command, "--dir", str(folder))
        assert done.code == 2
        assert named in done.err
        assert "the file already exists" in done.err
    assert {path: path.read_bytes() for path in folder.iterdir()} == before


def test_several_are_issued_all_or_none(folder: Path, rolecall: Rolecall) -> None:
    rolecall("certs", "issue", "edge2", "--dir", str(folder))
    assert rolecall("certs", "issue", "edge[1-3]", "--dir", str(folder)).code == 2
    assert sorted(path.name for path in folder.glob("edge*.pem")) == ["edge2.pem"]


def test_without_an_authority_the_command_that_makes_one_is_named(tmp_path: Path, rolecall: Rolecall) -> None:
    done = rolecall("certs", "issue", "edge", "--dir", str(tmp_path))
    assert done.code == 2
    assert "rolecall certs init" in done.err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.sample(2)
@pytest.mark.parametrize("name", ["a/b", "../evil", "ca", "", "edge[3-1]"])
def test_names_that_no_node_can_have_are_refused(folder: Path, rolecall: Rolecall, name: str) -> None:
    before = sorted(folder.parent.rglob("*"))
    done = rolecall("certs", "issue", name, "--dir", str(folder))
    assert done.code == 2
    assert "error: " in done.err
    assert sorted(folder.parent.rglob("*")) == before


def test_how_long_a_certificate_is_valid_may_be_chosen(folder: Path, rolecall: Rolecall) -> None:
    done = rolecall("certs", "issue", "edge", "--days", "2", "--dir", str(folder), "--format", "jsonl")
    facts = read_certificate(folder / "edge.pem")
    assert 2 <= (facts.valid_until - facts.valid_from).total_seconds() / 86_400 < 2.1
    (row,) = done.of("certificate")
    assert row["for"] == "edge"
    assert row["valid_until"] == f"{facts.valid_until:%Y-%m-%d %H:%M}"
    assert done.last["status"] == "ok"


@pytest.mark.parametrize("command", [("certs",), ("certs", "init"), ("certs", "issue")])
def test_help_has_an_example(rolecall: Rolecall, command: tuple[str, ...]) -> None:
    assert "Example:" in rolecall(*command, "--help").out


# ------------------------------------------------------------------------------------- requests and revocation


def request(rolecall: Rolecall, site: Path, name: str) -> Path:
    assert rolecall("certs", "request", name, "--dir", site).code == 0
    return site / f"{name}.csr"


def test_a_site_gets_and_renews_a_certificate_without_sending_its_key(folder, rolecall, tmp_path):
    site, keys, ends = tmp_path / "site", set(), set()
    for days in (1, 90):
        [asked] = rolecall("certs", "request", "north", "--dir", site, "--format", "jsonl").of("request")
        assert asked["fingerprint"] in rolecall("certs", "sign", asked["request"], "--dir", folder, "--days", days).out
        files = TlsFiles(authority=folder / "ca.pem", certificate=folder / "north.pem", key=site / "north.key")
        check_own_certificate(files, "north")
        tls_context(files)
        keys.add(files.key.read_bytes())
        ends.add(read_certificate(files.certificate).valid_until)
    assert (len(keys), len(ends), stat.S_IMODE(files.key.stat().st_mode)) == (1, 2, 0o600)
    assert [path.name for path in folder.iterdir() if b"PRIVATE" in path.read_bytes()] == ["ca.key"]


@pytest.mark.parametrize(
    ("name", "flag"), [("conductor", "--admin"), ("manager", "--admin"), ("Manager", "--admin"), ("old", "--replace")]
)
def test_a_privileged_or_known_name_needs_a_flag(folder, rolecall, tmp_path, name, flag):
    rolecall("certs", "issue", "old", "--dir", folder)
    sign = ("certs", "sign", request(rolecall, tmp_path, "north"), request(rolecall, tmp_path, name), "--dir", folder)
    done = rolecall(*sign)
    assert done.code == 2 and flag in done.err
    assert {path.stem for path in folder.iterdir()} == {"ca", "old"}
    assert rolecall(*sign, flag).code == 0


def test_misnamed_and_damaged_requests_are_refused(folder, rolecall, tmp_path):
    path = request(rolecall, tmp_path, "south").rename(tmp_path / "north.csr")
    der = x509.load_pem_x509_csr(path.read_bytes()).public_bytes(Encoding.DER)
    edited = x509.load_der_x509_csr(der.replace(b"south", b"north")).public_bytes(Encoding.PEM)
    for content, message in ((path.read_bytes(), "name 'south'"), (edited, "signature"), (b"", "not a certificate")):
        path.write_bytes(content)
        done = rolecall("certs", "sign", path, "--dir", folder)
        assert done.code == 2 and message in done.err


def test_revoking_a_name_covers_its_earlier_certificates_and_its_key(folder, rolecall, tmp_path):
    def read_serial(name):
        return x509.load_pem_x509_certificate((folder / f"{name}.pem").read_bytes()).serial_number

    rolecall("certs", "issue", "north", "south", "east", "--dir", folder)
    (folder / "ca.issued").unlink()  # as the releases left a directory
    serials = {read_serial("north"), read_serial("south")}
    sign = ("certs", "sign", request(rolecall, tmp_path, "north"), "--dir", folder, "--replace")
    assert rolecall(*sign).code == 0
    for target in (folder / "south.pem", "north"):
        assert rolecall("certs", "revoke", target, "--dir", folder).code == 0
    listed = x509.load_pem_x509_crl((folder / "ca.crl").read_bytes())
    assert {entry.serial_number for entry in listed} == {*serials, read_serial("north")}
    assert "key is that of a revoked certificate" in rolecall(*sign).err
    assert "'north'" in rolecall("certs", "revoke", "nort", "--dir", folder).err
    assert "not a node's certificate" in rolecall("certs", "revoke", folder / "ca.pem", "--dir", folder).err
