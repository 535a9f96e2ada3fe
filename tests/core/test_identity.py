"""Identities: round trips, files that others can read, mistyped keys, signatures."""

import errno
import os
import stat

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st
from zmq.utils import z85

from p2pcodistill.core.identity import Identity, PublicIdentity, check_site_name
from p2pcodistill.errors import ConfigError, IdentityError, SignatureError


@pytest.fixture(scope="module")
def identity() -> Identity:
    return Identity.from_secrets(b"s" * 32, b"c" * 32)


def test_saved_identity_is_private_and_loads_again(tmp_path, identity):
    path = tmp_path / "berlin.key"
    identity.save(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert Identity.load(path) == identity


def test_saving_never_overwrites(tmp_path, identity):
    path = tmp_path / "berlin.key"
    identity.save(path)
    with pytest.raises(IdentityError, match="already exists"):
        Identity.generate().save(path)
    assert Identity.load(path) == identity


def test_a_disk_that_is_full_leaves_no_part_of_a_key(tmp_path, identity, monkeypatch):
    def fail(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(IdentityError, match=r"identity file .*: No space left"):
        identity.save(tmp_path / "berlin.key")
    assert not (tmp_path / "berlin.key").exists()


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o666])
def test_a_file_that_others_can_read_is_refused(tmp_path, identity, mode):
    path = tmp_path / "berlin.key"
    identity.save(path)
    path.chmod(mode)
    with pytest.raises(IdentityError, match="chmod 600"):
        Identity.load(path)


def test_a_missing_or_damaged_file_says_what_to_do(tmp_path, identity):
    with pytest.raises(IdentityError, match="p2pcodistill keygen berlin"):
        Identity.load(tmp_path / "berlin.key")
    path = tmp_path / "damaged.key"
    identity.save(path)
    path.write_text(path.read_text()[:-8])
    with pytest.raises(IdentityError, match=r"damaged\.key.*copy it again"):
        Identity.load(path)


def test_repr_does_not_show_secrets(identity):
    assert repr(identity.signing_secret) not in repr(identity)
    assert "signing_secret" not in repr(identity)


def test_public_identity_round_trips_as_one_line(identity):
    text = str(identity.public)
    assert text.isprintable() and " " not in text and "#" not in text
    assert PublicIdentity.parse(f"  {text}\n") == identity.public


@given(st.data())
def test_every_single_mistyped_character_is_noticed(identity, data):
    text = str(identity.public)
    index = data.draw(st.integers(0, len(text) - 1))
    letter = data.draw(st.sampled_from("ABCxyz019-_#=! é"))
    mistyped = text[:index] + letter + text[index + 1 :]
    if mistyped == text:
        assert PublicIdentity.parse(mistyped) == identity.public
    else:
        with pytest.raises(IdentityError):
            PublicIdentity.parse(mistyped)


@given(st.text(max_size=200))
def test_arbitrary_text_is_no_public_identity(text):
    with pytest.raises(IdentityError):
        PublicIdentity.parse(text)


@pytest.mark.parametrize(
    "paste",
    [
        lambda text: f"{text[:78]}\n{text[78:]}",
        lambda text: f"> {text[:70]}\r\n> {text[70:]}",
        lambda text: f"{text}.",
        lambda text: f"“{text}”,",
        lambda text: f"<{text[:50]}\u200b{text[50:]}>",
        lambda text: text.replace("p2p1-", "P2p1–"),
    ],
)
def test_a_public_identity_may_come_out_of_an_email(identity, paste):
    assert PublicIdentity.parse(paste(str(identity.public))) == identity.public


def test_a_secret_key_in_place_of_the_public_one_is_called_exposed_and_not_shown(tmp_path, identity):
    path = tmp_path / "tokyo.key"
    identity.save(path)
    secret = path.read_text().strip()
    for text in (secret, f"{secret[:60]}\n{secret[60:]}", secret.upper()):
        with pytest.raises(IdentityError, match=r"SECRET key.* exposed") as refusal:
            PublicIdentity.parse(text)
        assert secret[12:20] not in str(refusal.value)
    for text in (f"no file {secret}", repr(f"{secret[:60]}\n{secret[60:]}")):
        shown = str(ConfigError(f"{text}: create it"))
        assert "p2p1-secret-..." in shown and shown.endswith(": create it")
        assert secret[12:20] not in shown and secret[-8:] not in shown


def test_an_identity_file_may_have_been_saved_by_an_editor(tmp_path, identity):
    path = tmp_path / "berlin.key"
    identity.save(path)
    text = path.read_text()
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_text(text.replace("\n", "\r\n"), encoding=encoding)
        assert Identity.load(path) == identity
    path.write_text(str(identity.public))
    with pytest.raises(IdentityError, match=r"'p2p1-secret-'.* public identity"):
        Identity.load(path)


def test_signatures_verify_only_under_the_right_key_and_message(identity):
    signature = identity.sign(b"weights")
    identity.public.verify(signature, b"weights")
    for wrong in (b"", signature[:-1], bytes(64)):
        with pytest.raises(SignatureError):
            identity.public.verify(wrong, b"weights")
    with pytest.raises(SignatureError):
        identity.public.verify(signature, b"other weights")
    with pytest.raises(SignatureError):
        Identity.generate().public.verify(signature, b"weights")


def test_the_curve_key_is_the_one_that_zeromq_derives(identity):
    secret = z85.encode(identity.curve_secret)
    assert zmq.curve_public(secret) == z85.encode(identity.public.curve_key)


@pytest.mark.parametrize("name", ["", "-x", "a b", "a/b", "x" * 64, "é", ".hidden"])
def test_names_that_cannot_name_a_site(name):
    with pytest.raises(IdentityError, match="cannot name a site"):
        check_site_name(name)
