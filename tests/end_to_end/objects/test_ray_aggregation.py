"""A server aggregates on Ray workers that cannot see its folder, with the same result as on threads."""

import tempfile
from pathlib import Path

import numpy as np
import pytest
from foedus.aggregators.compute.engine import squared_distances
from foedus.aggregators.compute.ray_workers import RayWorkers
from foedus.aggregators.compute.rows import MappedRows, Window
from foedus.aggregators.compute.shipping import Shipment
from foedus.core.files import sha256_file
from foedus.server.storage.blobs import WrittenFile
from loopback import plan
from lost_disks import SIZE, Deployment
from ray_cluster import ray_cluster

pytestmark = [pytest.mark.parity, pytest.mark.filterwarnings("ignore"), pytest.mark.slow]

RAY = {"engine": "ray"}
COHORT = {"count": 5, "quorum": 5}
PLANS = {
    "multi-krum": {"aggregator": {"name": "multi-krum", "f": 1}, "server_optimizer": {"name": "fedadam"}},
    "rule-state": {"aggregator": {"name": "centered-clipping", "clip": 1.0}},
    "compression": {"compression": {"name": "top-k", "fraction": 0.2}},
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    hidden = tmp_path_factory.mktemp("hidden")
    with ray_cluster(hidden) as logs:
        yield hidden, logs


@pytest.fixture
def folder(cluster):
    return Path(tempfile.mkdtemp(dir=cluster[0]))


@pytest.fixture
def sent(monkeypatch):
    """The parts that the server has sent to workers: True for a range of an object, False for values."""
    kinds, pack = [], Shipment.pack

    def record(*arguments, **options):
        parts = pack(*arguments, **options)
        kinds.extend(isinstance(part, tuple) for part in parts)
        return parts

    monkeypatch.setattr(Shipment, "pack", record)
    return kinds


@pytest.mark.parametrize("stored", [True, False], ids=["s3", "local"])
async def test_models_equal_those_of_threads(cluster, folder, seaweedfs, storage_url, sent, stored):
    async with Deployment(folder, None, storage_url if stored else None) as deployed:
        await deployed.connect([0.01, 0.02, 0.03, 0.04, 0.1])
        plans = {name: plan(rounds=2, cohort=COHORT, **changes) for name, changes in PLANS.items()}
        expected = {
            name: (await deployed.finish(await deployed.submit(each))).last_sha256 for name, each in plans.items()
        }
        assert not sent
        await deployed.server.aclose()
        await deployed.start_server(aggregation=RAY)
        assert list(deployed.fed.workers.map(lambda _: folder.exists(), [(0, 1)])) == [False]
        for name, each in plans.items():
            sent.clear()
            assert (await deployed.finish(await deployed.submit(each))).last_sha256 == expected[name]
            assert set(sent) == ({False} if not stored else {False, True} if name == "compression" else {True}), name
        masked = await deployed.finish(await deployed.submit(plan(cohort=COHORT, protection="masks")))
        np.testing.assert_allclose((await deployed.fetch(masked.id)).trainable_D, np.linspace(0, 0.04, SIZE), atol=1e-4)
    logs = b"".join(path.read_bytes() for path in cluster[1].rglob("*") if path.is_file())
    assert logs
    assert not [secret for secret in (seaweedfs.SECRET, seaweedfs.KEY, "X-Amz-Signature") if secret.encode() in logs]


@pytest.mark.parametrize("fault", [None, "damaged", "missing"])
async def test_lost_object_never_changes_the_result(folder, storage_url, sent, caplog, fault):
    async with Deployment(folder, None, storage_url) as deployed:
        blobs, files, written = deployed.fed.blobs, deployed.files, []
        for index, row_D in enumerate(np.random.default_rng(0).standard_normal((3, 700_001), dtype=np.float32)):
            row_D.tofile(path := blobs.scratch(str(index)))
            written.append(WrittenFile(path, sha256_file(path)))
        with blobs.pin() as pins:
            await pins.add(written)
        paths = [blobs.path(file.sha256) for file in written]
        key, content = files.find(paths[1]).key, bytearray(paths[1].read_bytes())
        content[600_000] ^= 1
        if fault:
            files.client.put_bytes(key, bytes(content)) if fault == "damaged" else files.client.delete([key])
        rows = MappedRows(tuple(map(Window, paths)), 700_001)
        far = squared_distances(rows, workers=RayWorkers(link=files.link))
        assert far.tobytes() == squared_distances(rows).tobytes()
    causes = [record.fields["cause"] for record in caplog.records if record.getMessage() == "worker_read_failed"]
    assert [key in cause for cause in causes] == [True] * bool(fault)
    assert all(sent) == (fault is None)
