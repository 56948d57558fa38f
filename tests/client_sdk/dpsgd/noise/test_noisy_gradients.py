"""One step of the DP-SGD mechanism: every value is noised once, and no noise is used twice."""

import os
import warnings

import pytest
import torch
from foedus.client_sdk.dpsgd.mechanism import DpSgdMechanism, GaussianNoise
from foedus.client_sdk.dpsgd.noise import buckets
from foedus.client_sdk.task import DpSgdParameters
from foedus.plan import ExamplePrivacy

BATCH = 64


def make_mechanism(noise_multiplier=1.0, clipping="flat", noise=None):
    privacy = ExamplePrivacy(noise_multiplier=noise_multiplier, clipping=clipping)
    return DpSgdMechanism(DpSgdParameters(privacy, 6400, BATCH, 10, noise_multiplier), noise or GaussianNoise())


def noisy_sums(mechanism, sums):
    size = sum(value.numel() for value in sums.values())
    copies = {name: value.clone() for name, value in sums.items()}
    with mechanism.prepare_noise(sums) as add_noise:
        add_noise(copies, mechanism.deviation(size))
    return copies


def draw(mechanism, size=20_000):
    return noisy_sums(mechanism, {"w": torch.zeros(size, dtype=torch.float64)})["w"]


def count_repeats(*noises):
    values = torch.cat([noise.flatten() for noise in noises])
    return len(values) - len(values.unique())


@pytest.mark.parametrize("bucket", [3, 50, 1 << 22])
def test_buckets_return_each_sum_to_its_place(monkeypatch, bucket):
    monkeypatch.setattr(buckets, "BUCKET_VALUES", bucket)
    sums = {
        "convolution": torch.randn(4, 3, 2, 2).to(memory_format=torch.channels_last),
        "scalar": torch.randn(()),
        "double": torch.randn(7, 11, dtype=torch.float64),
        "empty": torch.zeros(0, 5),
        "transposed": torch.randn(9, 13).T,
    }
    torch.testing.assert_close(noisy_sums(make_mechanism(1e-6), sums), sums, atol=2e-5, rtol=0)


def test_every_bucket_has_noise_of_its_own(monkeypatch):
    monkeypatch.setattr(buckets, "BUCKET_VALUES", 7000)
    sums = {name: torch.zeros(size, dtype=torch.float64) for name, size in [("a", 5000), ("b", 20_001), ("c", 9000)]}
    noises = noisy_sums(make_mechanism(), sums | {"single": torch.zeros(5000)})
    assert all(noise.all() and noise.std() == pytest.approx(1, rel=0.05) for noise in noises.values())
    assert count_repeats(*(noises[name] for name in sums)) < 10
    assert abs(torch.corrcoef(torch.stack([noises["a"], noises["single"]]))[0, 1]) < 0.08


def test_a_step_that_is_repeated_gets_new_noise():
    mechanism = make_mechanism()
    twin = make_mechanism(noise=GaussianNoise(mechanism.noise.secret))
    first, lost = draw(twin), draw(twin)
    assert torch.equal(draw(mechanism), first)
    with pytest.raises(MemoryError), mechanism.prepare_noise({"w": first}):
        raise MemoryError
    sharing = make_mechanism(noise=mechanism.noise)
    assert count_repeats(first, lost, draw(mechanism), draw(sharing)) < 10


def test_the_noise_of_a_step_cannot_be_added_twice():
    with make_mechanism().prepare_noise({"w": torch.zeros(3)}) as add_noise:
        add_noise({"w": torch.zeros(3)}, 1.0)
        with pytest.raises(IndexError):
            add_noise({"w": torch.zeros(3)}, 1.0)


def test_a_forked_process_cannot_continue_the_noise():
    mechanism = make_mechanism()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # other tests' threads
        child = os.fork()
    if not child:
        status = 1
        try:
            draw(mechanism, 1)
        except RuntimeError as error:
            status = 0 if "forked process" in str(error) else 2
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert draw(mechanism).all()


def test_noise_follows_the_adaptive_clip_norm():
    mechanism, ratios = make_mechanism(clipping="adaptive"), []
    for _ in range(8):
        clip_norm = mechanism.clip_norm
        ratios.append(float(draw(mechanism).std()) / clip_norm)
        mechanism.adapt(BATCH, BATCH)
    assert mechanism.clip_norm < 0.6
    # Andrew et al. 2021, theorem 1, with a count deviation of a twentieth of the batch size.
    assert ratios == pytest.approx([(1 - (2 * BATCH / 20) ** -2) ** -0.5] * 8, rel=0.025)
