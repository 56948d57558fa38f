"""Invalid secret-share uploads are rejected, and the round continues without their sender."""

from __future__ import annotations

import dataclasses
import hashlib

import numpy as np
import pytest
from foedus.extensions.frozen_modes.client.share_update import share_update
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from real_sites import serving
from secure_trial import VALUES, SecureTrial, secure_plan
from shared_sums import POLICY

pytestmark = pytest.mark.adversarial


def spoilt_box(dealt: bytes) -> bytes:
    return dealt[:-1] + bytes([dealt[-1] ^ 1])


def another_kind(dealt: bytes) -> bytes:
    return bytes([Kind.AGREE]) + dealt[1:]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "code", "reason"),
    [
        (lambda dealt: dealt[:-1], "LayoutMismatch", "the run's model needs"),
        (lambda dealt: bytes(len(dealt)), "SecureSumFailed", "unknown secure aggregation message kind 0"),
        (spoilt_box, "SecureSumFailed", "the encrypted shares do not match their signed digests"),
        (another_kind, "SecureSumFailed", "the signature on the agree message"),
    ],
)
async def test_server_rejects_invalid_deal_upload(tmp_path, change, code, reason):
    async with SecureTrial(tmp_path) as trial:
        await trial.enrol(*VALUES)
        await trial.enrol(7.0, names=("eve",))
        trial.sign()
        async with serving(trial.local, *trial.homes[:5]):
            eve = await trial.raw(trial.homes[5])
            eve.site.member = dataclasses.replace(eve.site.member, policy=POLICY)
            wanted = secure_plan(
                6, protection="shares", aggregator={"name": "mean"}, secure={"scale": 1024, "wrong_holders": 0}
            )
            run = await trial.submit(wanted)
            await eve.hear(Kind.KEY_LIST)
            step = share_update(eve.site.state, np.full(3, 7.0, np.float32), eve.site.member)
            data = change(step.words.tobytes())
            signed = sign(
                eve.site.member.key,
                Kind.MASKED,
                SignedMessage.from_bytes(step.reply).sid,
                hashlib.sha256(data).digest(),
            )
            receipt = await eve.upload(data, signed.to_bytes())
            assert (receipt.accepted, receipt.code) == (False, code)
            assert reason in receipt.reason
            await trial.is_the_mean_of(run, *VALUES)
