"""Decoders return finite values of exactly the expected size or raise ``InvalidUpdate``, whatever they are given."""

import itertools

import numpy as np
import pytest
from foedus.algorithms.compression.downloads import apply_patch
from foedus.algorithms.compression.uploads import UpdateCompressor
from foedus.errors import ConfigError, InvalidUpdate
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.models.site_state import SiteState
from foedus.plan import Compression, LocalTraining
from foedus.server.rounds.compression.updates import scan_upload
from hypothesis import given, settings
from hypothesis import strategies as st
from plain_runs import plain_plan

CODECS = ("bf16", "int8", "int4", "top-k", "random-k")
LAYOUT = Layout((TensorSpec("w", (600,), "float32", Role.TRAINABLE), TensorSpec("mean", (2,), "float32", Role.BUFFER)))
UPDATE = np.random.default_rng(0).standard_normal(602).astype("<f4").tobytes()
NAN_BF16, NAN_F32 = b"\xc0\x7f", np.float32("nan").tobytes()
FIRST_VALUE = 4 + 2 * 128  # of top-k, after the length and the indices


def compressor(name):
    return UpdateCompressor(Compression(name=name), 1, 0)


def encode(name):
    return b"".join(compressor(name).compress(LAYOUT, [UPDATE], SiteState(), 0))


def overwrite(data, offset, new):
    return data[:offset] + new + data[offset + len(new) :]


@settings(max_examples=120, derandomize=True, deadline=None)
@given(
    st.sampled_from(CODECS),
    st.lists(st.tuples(st.integers(0, 1200), st.binary(min_size=1, max_size=8)), max_size=4),
    st.none() | st.integers(0, 1300),
)
def test_any_change_gives_a_valid_update_or_one_error(name, edits, length):
    data = encode(name)
    for offset, new in edits:
        data = overwrite(data, offset % len(data), new)
    try:
        decoded = b"".join(compressor(name).decompress(LAYOUT, [data[:length]]))
    except InvalidUpdate:
        assert edits or length is not None
    else:
        assert len(decoded) == LAYOUT.update_bytes
        assert np.isfinite(np.frombuffer(decoded, "<f4", 600)).all()


@pytest.mark.parametrize(
    ("name", "damage", "text"),
    [
        ("top-k", lambda data: overwrite(data, 6, data[4:6]), "indices repeat"),
        ("top-k", lambda data: overwrite(data, FIRST_VALUE - 2, (600).to_bytes(2, "little")), "index 600"),
        ("top-k", lambda data: overwrite(data, FIRST_VALUE, NAN_BF16), "nan"),
        ("top-k", lambda data: overwrite(data, FIRST_VALUE, b"\x00\x7f"), "holds 1.70"),
        ("top-k", lambda data: overwrite(data, 0, bytes(4)), "has 0 bytes"),
        ("bf16", lambda data: overwrite(data, 4, b"\x80\x7f"), "inf"),
        ("int8", lambda data: overwrite(data, 4, NAN_F32), "scale"),
        ("int8", lambda data: overwrite(data, 4, np.float32(-1).tobytes()), "scale"),
        ("int8", lambda data: overwrite(data, 4, np.float32(3e38).tobytes()), "inf"),
        ("random-k", lambda data: overwrite(data, 0, NAN_F32), "nan"),
        *((name, lambda data: data[:-4] + NAN_F32, "buffer tensor 'mean'") for name in CODECS),
        *((name, lambda data: data + b"\0", "trailing") for name in CODECS),
        *((name, lambda data: data[:-1], "1 bytes early") for name in CODECS),
    ],
)
def test_the_server_rejects_a_malformed_upload(tmp_path, name, damage, text):
    plan = plain_plan(name="p", task="t", rounds=1, training=LocalTraining(steps=1), compression=Compression(name=name))
    (path := tmp_path / "upload").write_bytes(encode(name))
    scan_upload(plan, 1, LAYOUT, path)
    path.write_bytes(damage(encode(name)))
    with pytest.raises(InvalidUpdate, match=text):
        scan_upload(plan, 1, LAYOUT, path)


def test_a_huge_declared_length_is_rejected_without_reading_on():
    endless = itertools.repeat(b"\xff" * 4)
    with pytest.raises(InvalidUpdate, match="declares 4294967295 bytes"):
        list(compressor("int8").decompress(LAYOUT, endless))
    with pytest.raises(InvalidUpdate, match="header has 4294967295 bytes"):
        list(apply_patch(LAYOUT, [], endless))


@settings(max_examples=50, derandomize=True, deadline=None)
@given(
    st.sampled_from([b'{"name":"int8"}', b'{"name":"top-k"}', b'{"name":"x"}', b"[", b"\xff"]), st.binary(max_size=700)
)
def test_a_malformed_patch_raises_only_documented_errors(header, body):
    patch = len(header).to_bytes(4, "little") + header + body
    with pytest.raises((InvalidUpdate, ConfigError)):
        list(apply_patch(LAYOUT, [bytes(8) + UPDATE], [patch]))
