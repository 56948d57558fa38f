"""Pytest plugin that seeds every source of randomness in the test process.

Keys, masks, stochastic rounding and DP noise come from the operating system, and the product has no way to seed them.
This plugin replaces that source with a stream derived from ``--seed`` and the name of the test, module or shared
fixture, so a test draws the same values alone as in a full run. Child processes keep the system's source: tests of real
processes must hold for every draw.
"""

import os
import random
import sys
from contextlib import contextmanager

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

_system_urandom, _process = os.urandom, os.getpid()
_streams = []


def _urandom(size):
    if not _streams or os.getpid() != _process:
        return _system_urandom(size)
    return _streams[-1].randbytes(size)


def _seed_global_generators():
    seed = _streams[-1].getrandbits(32)
    random.seed(seed)
    np.random.seed(seed)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)


@contextmanager
def seeded(config, name):
    _streams.append(random.Random(f"{config.getoption('seed')}:{name}"))
    _seed_global_generators()
    try:
        yield
    finally:
        _streams.pop()


def pytest_addoption(parser):
    parser.addoption("--seed", type=int, default=0, help="seed of all random draws in the test process (default: 0)")


def pytest_configure(config):
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    patch.setattr(os, "urandom", _urandom)
    patch.setattr(random, "_urandom", _urandom)  # used by `secrets` and by numpy's unseeded generators
    # Site ids, and so the order of sites in a session, follow from these keys.
    patch.setattr(Ed25519PrivateKey, "generate", lambda: Ed25519PrivateKey.from_private_bytes(_urandom(32)))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    with seeded(collector.config, collector.nodeid):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef, request):
    with seeded(request.config, f"{request.node.nodeid}:{fixturedef.baseid}:{fixturedef.argname}"):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    with seeded(item.config, item.nodeid):
        return (yield)
