"""Each codec meets its definition, and error feedback loses nothing."""

import tracemalloc

import numpy as np
import pytest
from foedus.algorithms.compression import Block, load_codec
from foedus.algorithms.compression.uploads import RESIDUAL, UpdateCompressor, shrink_layout
from foedus.errors import ConfigError, InvalidUpdate
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.models.site_state import SiteState
from foedus.plan import Compression, ExamplePrivacy

CODECS = ("bf16", "int8", "int4", "top-k", "random-k")
LAYOUT = Layout(
    (
        TensorSpec("weight", (300, 301), "float32", Role.TRAINABLE),  # two blocks
        TensorSpec("bias", (10,), "float32", Role.TRAINABLE),
        TensorSpec("empty", (0,), "float32", Role.TRAINABLE),
        TensorSpec("mean", (7,), "float32", Role.BUFFER),
        TensorSpec("steps", (), "int64", Role.COUNTER),
    )
)
D = LAYOUT.num_trainable
TAIL = np.arange(7, dtype="<f4").tobytes() + (2**40 + 1).to_bytes(8, "little")


def draw(seed, size=D):
    return (1e-3 * np.random.default_rng(seed).standard_t(3, size)).astype(np.float32)


def round_trip(name, values_C, seed=0, **fields):
    codec, block = load_codec(name), Block(size=len(values_C), **fields)
    data = codec.encode(values_C, block, np.random.default_rng(seed))
    assert len(data) == codec.max_bytes(block.size)
    return codec.decode(data, block)


def transmit(compressor, update_D, state):
    upload = b"".join(compressor.compress(LAYOUT, [update_D.tobytes(), TAIL], state, 0))
    assert len(upload) == compressor.max_bytes(LAYOUT)
    decoded = b"".join(compressor.decompress(LAYOUT, [upload]))
    assert decoded[4 * D :] == TAIL
    return np.frombuffer(decoded, "<f4", D)


def test_bf16_rounds_to_the_nearest_value_with_eight_significant_bits():
    values_C = np.concatenate([draw(0, 5000) * 10.0 ** np.linspace(-25, 25, 5000), [0, 1 + 2**-8, 1 + 3 * 2**-8]])
    values_C = values_C.astype(np.float32)
    mantissa_C, exponent_C = np.frexp(values_C.astype(np.float64))
    np.testing.assert_array_equal(round_trip("bf16", values_C), np.ldexp(np.round(mantissa_C * 256) / 256, exponent_C))


def test_int8_errs_by_half_a_step_of_each_bucket_despite_an_outlier():
    values_C = draw(1, 1024)
    values_C[0], values_C[512:768] = 1e4, 0
    errors_GB = abs(round_trip("int8", values_C) - values_C).reshape(4, 256)
    assert (errors_GB.max(1) <= 0.5001 * abs(values_C).reshape(4, 256).max(1) / 127).all()


def test_int4_rounds_to_the_nearest_of_fifteen_levels_in_half_a_byte():
    values_C = draw(3, 255)  # an odd count leaves half a byte unused
    step = abs(values_C).max() / 7
    np.testing.assert_allclose(round_trip("int4", values_C), step * np.round(values_C / step), rtol=1e-6)
    assert load_codec("int4").max_bytes(255) == 4 + 128


def test_int8_is_unbiased_without_error_feedback():
    values_C = np.full(256, 0.3 / 127, np.float32)  # rounding to the nearest level would give zero
    values_C[0] = 1
    mean = np.mean([round_trip("int8", values_C, seed, unbiased=True)[1:] for seed in range(100)])
    assert mean == pytest.approx(0.3 / 127, rel=0.03)


def test_top_k_keeps_the_largest_values():
    values_C = draw(2, 65_536)
    decoded_C = round_trip("top-k", values_C)
    largest_K = np.argsort(-abs(values_C))[:2622]
    assert set(np.flatnonzero(decoded_C)) == set(largest_K)
    np.testing.assert_allclose(decoded_C[largest_K], values_C[largest_K], rtol=2**-8)


@pytest.mark.parametrize("size", [1, 2, 128, 512, 6144, 65_536])
def test_random_k_averages_to_the_input_over_a_cycle(size):
    values_C = draw(3, size)
    decoded_RC = np.array([round_trip("random-k", values_C, round=round, unbiased=True) for round in range(9, 13)])
    np.testing.assert_array_equal(decoded_RC.astype(np.float64).mean(0), values_C)


def test_random_k_reaches_every_coordinate_of_a_site_that_takes_part_every_fourth_round():
    selections = [load_codec("random-k").select(Block(size=6144, round=round)) for round in range(1, 200, 4)]
    assert len(np.unique(selections)) == 6144


def test_random_k_selects_distinct_coordinates_that_are_part_of_the_wire_format():
    codec = load_codec("random-k", fraction=0.3)
    for size in (*range(1, 700, 7), 30_030, 65_535):
        assert len(set(codec.select(Block(size=size, round=10**6, seed=2**63 - 1)).tolist())) == codec.count(size)
    assert codec.select(Block(size=1000, index=2, round=3, seed=4))[:4].tolist() == [357, 976, 595, 214]


@pytest.mark.parametrize("name", CODECS)
def test_the_uploads_and_the_residual_add_up_to_the_updates(name):
    state, sent_D, updates_D = SiteState(), np.zeros(D), np.zeros(D)
    for round in range(1, 7):
        sent_D += transmit(UpdateCompressor(Compression(name=name, error_feedback=True), round, 0), draw(round), state)
        updates_D += draw(round)
        state = state.advance()
    (residual_D,) = state.get(RESIDUAL).values()
    assert abs(residual_D).max() > 1e-5
    np.testing.assert_allclose(sent_D + residual_D, updates_D, atol=1e-7)


def test_a_residual_without_noise_does_not_enter_a_dp_sgd_update():
    settings, state = Compression(name="top-k"), SiteState()
    transmit(UpdateCompressor(settings, 1, 0), draw(0), state)
    private = UpdateCompressor(settings, 2, 0, ExamplePrivacy(noise_multiplier=1))
    assert not transmit(private, np.zeros(D, np.float32), state.advance()).any()
    assert transmit(UpdateCompressor(settings, 2, 0), np.zeros(D, np.float32), state.advance()).any()


def test_the_mean_of_linear_uploads_decodes_to_the_mean_of_the_decoded_updates():
    compressor = UpdateCompressor(Compression(name="random-k"), 5, 9)
    sent = shrink_layout(LAYOUT, compressor.settings)
    uploads = [
        b"".join(compressor.compress(LAYOUT, [draw(site).tobytes(), TAIL], SiteState(), site)) for site in (1, 2)
    ]
    assert len(uploads[0]) == sent.update_bytes
    mean_K = np.mean([np.frombuffer(upload, "<f4", sent.num_trainable) for upload in uploads], 0)
    mean_D = np.frombuffer(b"".join(compressor.decompress(LAYOUT, [mean_K.tobytes(), TAIL])), "<f4", D)
    np.testing.assert_array_equal(mean_D, np.mean([transmit(compressor, draw(s), SiteState()) for s in (1, 2)], 0))


@pytest.mark.parametrize("name", ["bf16", "top-k", "random-k"])
def test_an_update_that_overflows_the_codec_is_not_sent(name):
    state = SiteState()
    with pytest.raises(InvalidUpdate, match="'weight'"):
        transmit(UpdateCompressor(Compression(name=name), 1, 0), np.full(D, 3.4e38, np.float32), state)
    assert not state.staged


@pytest.mark.parametrize("name", CODECS)
def test_decoding_a_large_update_needs_little_memory(name):
    layout = Layout((TensorSpec("weight", (64, 65_536), "float32", Role.TRAINABLE),))  # 16 MiB
    compressor, block = UpdateCompressor(Compression(name=name), 1, 0), draw(0, 65_536).tobytes()
    upload = list(compressor.compress(layout, [block] * 64, SiteState(), 0))
    tracemalloc.start()
    try:
        assert sum(map(len, compressor.decompress(layout, upload))) == layout.update_bytes
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("name", "options", "text"),
    [
        ("topk", {}, "did you mean top-k"),
        ("int8", {"fraction": 0.1}, "fraction"),
        ("top-k", {"fraction": 0}, "above 0"),
    ],
)
def test_wrong_names_and_options_are_refused(name, options, text):
    with pytest.raises(ConfigError) as caught:
        load_codec(name, **options)
    assert text in f"{caught.value} {caught.value.hint}"
