"""Add Gaussian noise from the key stream of a cipher: AES-256-CTR on a CPU, and ChaCha20 in one kernel on a GPU.

Both take a flat tensor, a 32-byte key that serves only this call, and the step of the grid. They return a new tensor.
"""

from __future__ import annotations

import math
import struct

import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from torch import Tensor
from torch.cuda import jiterator

from ....privacy.mechanisms.gaussian import CHUNK, GRID_STEPS

# Block i of ChaCha20 (RFC 8439, with a zero nonce) noises value i of each quarter of the sums. T is double.
_KERNEL = """
template <typename T> void chacha_mix(T& a, T b, T& d, int bits) {
  a += b;
  d ^= a;
  d = d << bits | d >> (32 - bits);
}
template <typename T> void chacha_quarter_round(T& a, T& b, T& c, T& d) {
  chacha_mix(a, b, d, 16), chacha_mix(c, d, b, 12), chacha_mix(a, b, d, 8), chacha_mix(c, d, b, 7);
}
template <typename T> void add_normal_pair(const unsigned* bits, T grid, T grid_steps, T& a, T& b) {
  T first = bits[0] | (unsigned long long) bits[1] << 32, second = bits[2] | (unsigned long long) bits[3] << 32;
  T radius = grid_steps * sqrt(-2 * log((first + 0.5) * 0x1p-64)), sine, cosine;
  sincos(second * 0x1p-63 * 3.141592653589793, &sine, &cosine);
  a = (rint(a / grid) + rint(radius * cosine)) * grid;
  b = (rint(b / grid) + rint(radius * sine)) * grid;
}
template <typename T> void add_chacha_noise(
    T block, T sum0, T sum1, T sum2, T sum3, long long key0, long long key1, long long key2, long long key3,
    T grid, T grid_steps, T& out0, T& out1, T& out2, T& out3) {
  const long long state[8] = {0x3320646e61707865, 0x6b20657479622d32, key0, key1, key2, key3, (long long) block, 0};
  unsigned x[16];
  for (int i = 0; i < 16; i++) x[i] = state[i / 2] >> (i % 2 * 32);
  for (int pass = 0; pass < 10; pass++) {
    for (int i = 0; i < 4; i++) chacha_quarter_round(x[i], x[4 + i], x[8 + i], x[12 + i]);
    for (int i = 0; i < 4; i++) chacha_quarter_round(x[i], x[4 + (i + 1) % 4], x[8 + (i + 2) % 4], x[12 + (i + 3) % 4]);
  }
  for (int i = 0; i < 16; i++) x[i] += (unsigned) (state[i / 2] >> (i % 2 * 32));
  out0 = sum0, out1 = sum1, out2 = sum2, out3 = sum3;
  add_normal_pair(x, grid, grid_steps, out0, out1);
  add_normal_pair(x + 4, grid, grid_steps, out2, out3);
}
"""


def add_on_gpu(sums: Tensor, key: bytes, grid: float) -> Tensor:
    """Add noise without a copy from the host or a wait. PyTorch compiles the kernel once, with its own NVRTC."""
    padded = torch.nn.functional.pad(sums, (0, -len(sums) % 4))
    blocks = torch.arange(len(padded) // 4, dtype=torch.float64, device=sums.device)
    scalars = {f"key{index}": word for index, word in enumerate(struct.unpack("<4q", key))}
    kernel = jiterator._create_multi_output_jit_fn(_KERNEL, 4, **scalars, grid=grid, grid_steps=GRID_STEPS)
    quarters = padded.tensor_split(4)
    with torch.cuda.device(sums.device):  # the kernel runs on the current device
        for quarter, noised in zip(quarters, kernel(blocks, *quarters), strict=True):
            quarter.copy_(noised)
    return padded[: len(sums)]


def add_on_cpu(sums: Tensor, key: bytes, grid: float) -> Tensor:
    """Add noise in chunks that stay in the cache."""
    stream, noised = Cipher(algorithms.AES256(key), modes.CTR(bytes(16))).encryptor(), torch.empty_like(sums)
    size = min(CHUNK, len(sums) + len(sums) % 2)
    zeros, words = (
        memoryview(bytes(8 * size)),
        torch.empty(size + 2, dtype=torch.int64),
    )  # the cipher needs a spare block
    for part, out in zip(torch.split(sums, CHUNK), torch.split(noised, CHUNK), strict=True):
        count = len(part) + len(part) % 2
        stream.update_into(zeros[: 8 * count], words.numpy().data.cast("B"))
        grid_points = part.to(torch.float64, copy=True).div_(grid).round_()
        grid_points += _gaussian(words[:count])[: len(part)].mul_(GRID_STEPS).round_()
        out.copy_(grid_points.mul_(grid))
    return noised


def _gaussian(words: Tensor) -> Tensor:
    """Transform an even number of random 64-bit words into as many standard normal float64 values."""
    half, values = len(words) // 2, words.to(torch.float64)
    radii = values[:half].abs().add_(0.5).mul_(2.0**-63).log_().mul_(-2).sqrt_()
    angles = values[half:].mul_(math.pi * 2.0**-63)
    torch.cos(angles, out=values[:half]).mul_(radii)
    angles.sin_().mul_(radii)
    return values
