"""Encryption, summation and authenticated decryption, against plain arithmetic."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest
from foedus.errors import ConfigError, Corrupt, InvalidUpdate
from foedus.extensions.homomorphic.cipher import Cipher, derive_secret_polynomial, open_cipher
from foedus.extensions.homomorphic.ciphertexts import (
    CIPHERTEXT_BYTES,
    NUM_SLOTS,
    PLAIN_MODULUS,
    PRIMES,
    SHAPE,
    pack_ciphertext,
    reduce_sum,
    unpack_ciphertext,
)
from foedus.extensions.homomorphic.encoding import MAX_SITES, count_ciphertexts
from foedus.extensions.homomorphic.files import EncryptedHeader, count_upload_bytes, read_encrypted_header, sum_uploads
from foedus.extensions.homomorphic.key_holder import decrypt_model, encrypt_model
from foedus.models.layout import Role, infer_layout
from foedus.models.modelfile import Model, ModelFile, write_model
from foedus.privacy.secrets import Secret
from safetensors.numpy import load_file

KEY, DIGEST, WEIGHTS = Secret(bytes(range(32))), "a" * 64, (37, 1200, 2_000_000)
ROLES = {"variance": Role.BUFFER, "mask": Role.BUFFER}


def make_model(seed):
    """Weights of a usual size, the variances of unscaled features, and a constant at the end of float32's range."""
    rng = np.random.default_rng(seed)
    arrays = {
        "weight": (0.05 * rng.standard_normal(5000)).astype(np.float32),
        "variance": (np.logspace(-4, 9, 14) * (1 + rng.random(14))).astype(np.float32),
        "mask": np.array([np.finfo(np.float32).min], np.float32),
        "steps": np.array([100 * seed, 2**62 + 1]),
    }
    return Model.of(infer_layout(arrays, ROLES), arrays)


INITIAL, TRAINED = make_model(0), [make_model(seed) for seed in (1, 2, 3)]
HEADER = EncryptedHeader(7, DIGEST, 1000, count_ciphertexts(INITIAL.layout), 3)


def write_upload(path, index, round=7, key=KEY):
    blocks = encrypt_model(key, bytes([index]) * 16, round, INITIAL, DIGEST, TRAINED[index], WEIGHTS[index])
    path.write_bytes(b"".join(blocks))
    return path


@pytest.fixture(scope="module")
def uploads(tmp_path_factory):
    folder = tmp_path_factory.mktemp("uploads")
    return [write_upload(folder / str(index), index) for index in range(3)]


def write_sum(folder, uploads, header=HEADER):
    (path := folder / "sum").write_bytes(b"".join(sum_uploads(replace(header, num_sites=len(uploads)), uploads)))
    return path


def decrypt(path):
    return decrypt_model(KEY, path, read_encrypted_header(path), INITIAL)


def test_the_sum_decrypts_to_the_weighted_mean(tmp_path, uploads):
    mean = decrypt(write_sum(tmp_path, uploads))
    for name in ("trainable_D", "buffers_B"):
        rows = np.array([getattr(model, name) for model in TRAINED], np.float64)
        np.testing.assert_allclose(getattr(mean, name), np.average(rows, 0, WEIGHTS), rtol=1e-7, atol=1e-12)
    assert mean.counters_C.tolist() == [round(np.average([100, 200, 300], weights=WEIGHTS)), 2**62 + 1]
    assert {path.stat().st_size for path in uploads} == {count_upload_bytes(INITIAL.layout)}


def test_a_ciphertext_is_a_noisy_rlwe_sample_of_the_derived_secret():
    secret = derive_secret_polynomial(KEY)
    assert len(secret) == NUM_SLOTS
    np.testing.assert_allclose(np.bincount(secret + 1) / NUM_SLOTS, 1 / 3, atol=0.03)
    with open_cipher(KEY) as cipher:
        (first, second), again = (cipher.encrypt(np.zeros(NUM_SLOTS, np.int64)) for _ in range(2))
    product = np.append(np.convolve(second[0], secret), 0)
    noise = (first[0] + product[:NUM_SLOTS] - product[NUM_SLOTS:] + PRIMES[0] // 2) % PRIMES[0] - PRIMES[0] // 2
    assert noise.std() == pytest.approx(3.2, rel=0.1)  # the standard's value
    assert (second != again[1]).mean() > 0.99


def test_the_largest_sum_neither_overflows_nor_drowns_in_noise():
    words = np.resize([1, -1], NUM_SLOTS) * (PLAIN_MODULUS // 2 // MAX_SITES)
    with open_cipher(KEY) as cipher:
        total = reduce_sum(cipher.encrypt(words) * MAX_SITES)  # equal noise terms are the worst case
        np.testing.assert_array_equal(cipher.decrypt(total), words * MAX_SITES)


def test_a_stored_ciphertext_keeps_its_plaintext_across_library_versions():
    draws = np.frombuffer(hashlib.shake_256(b"ciphertext").digest(8 * int(np.prod(SHAPE))), "<i8").reshape(SHAPE)
    with open_cipher(KEY) as cipher:
        words = cipher.decrypt(reduce_sum(draws))
    assert hashlib.sha256(words.tobytes()).hexdigest()[:16] == "4f6cbbc98f9b0f21"


def change_a_coefficient(folder, uploads):
    path = write_sum(folder, uploads)
    content = bytearray(path.read_bytes())
    content[len(HEADER.to_bytes()) + CIPHERTEXT_BYTES] ^= 1  # the plaintext would stay the same
    path.write_bytes(content)
    return path


def send_one_upload_with_all_tags(folder, uploads):
    path, size = write_sum(folder, uploads), HEADER.num_ciphertexts * CIPHERTEXT_BYTES
    with path.open("r+b") as file:
        file.seek(len(HEADER.to_bytes()))
        file.write(uploads[0].read_bytes()[:size])
    return path


FORGERIES = {
    "changed coefficient": change_a_coefficient,
    "one upload with all tags": send_one_upload_with_all_tags,
    "one upload": lambda folder, uploads: write_sum(folder, uploads[:1]),
    "one upload three times": lambda folder, uploads: write_sum(folder, uploads[:1] * 3),
    "another round": lambda folder, uploads: write_sum(folder, [*uploads[:2], write_upload(folder / "u", 2, round=6)]),
    "another key": lambda folder, uploads: write_sum(
        folder, [*uploads[:2], write_upload(folder / "u", 2, key=Secret(bytes(32)))]
    ),
    "another initial model": lambda folder, uploads: write_sum(
        folder, uploads, replace(HEADER, initial_sha256="b" * 64)
    ),
    "fewer ciphertexts": lambda folder, uploads: write_sum(folder, uploads, replace(HEADER, num_ciphertexts=1)),
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_anything_but_the_sum_is_refused_before_decryption(tmp_path, uploads, monkeypatch, forgery):
    path = FORGERIES[forgery](tmp_path, uploads)
    monkeypatch.setattr(Cipher, "decrypt", lambda *_: pytest.fail("a forgery was decrypted"))
    with pytest.raises(Corrupt, match="the encrypted model"):
        decrypt(path)


@pytest.mark.parametrize(
    "damage",
    [
        lambda content: content[:-1],
        lambda content: content + b"\0",
        lambda content: content.replace(b'"shape":[2,', b'"shape":[9,', 1),
        lambda content: content.replace(b'encrypted":"1"', b'encrypted":"2"', 1),
        lambda content: b"\xff" * 8 + content[8:],
    ],
)
def test_a_file_of_another_size_or_format_is_refused_from_its_header(tmp_path, uploads, damage):
    path = write_sum(tmp_path, uploads)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(Corrupt, match="damaged"):
        read_encrypted_header(path)


def test_encrypted_and_plain_models_are_not_mistaken_for_each_other(tmp_path, uploads):
    path = write_sum(tmp_path, uploads)
    assert load_file(path).keys() == {"ciphertexts", "tags"}
    with pytest.raises(ConfigError, match="is an encrypted model"):
        ModelFile.open(path)
    assert read_encrypted_header(write_model(tmp_path / "plain", INITIAL).path) is None


def test_a_ciphertext_has_one_size_and_reduced_coefficients():
    residues = np.zeros(SHAPE, np.int64)
    residues[1, 0, -1] = PRIMES[0] - 1
    np.testing.assert_array_equal(unpack_ciphertext(pack_ciphertext(residues)), residues)
    with pytest.raises(Corrupt, match="exceeds its modulus"):
        unpack_ciphertext(pack_ciphertext(residues + 1))
    with pytest.raises(Corrupt, match="bytes, expected"):
        unpack_ciphertext(pack_ciphertext(residues)[:-5])


def test_a_model_that_could_overflow_the_sum_is_refused():
    diverged = replace(INITIAL, trainable_D=INITIAL.trainable_D + np.float32(1e6))
    with pytest.raises(InvalidUpdate, match="too far from the initial one"):
        next(encrypt_model(KEY, bytes(16), 1, INITIAL, DIGEST, diverged, 1000))
