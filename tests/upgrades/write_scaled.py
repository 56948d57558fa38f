"""Archive studies of a model with ``Standardize`` at three sites. Runs under the release.

Usage: ``python write_scaled.py ARCHIVE``, in an empty folder. Clocks and keys are as in ``write_homes.py``.

The archive has these folders::

    measuring/    a run with DP-SGD, killed in round 1 of 3, which measures the columns
    renewed/      the first site after that run and after ``ledger new-dataset``, which gave it the dataset toy-2
    head/         a run on toy-2 that trains only the head of the first run's model, killed in round 3 of 4
    plain/        a run with the automatic schedule and without DP, killed in round 5 of 6

The release also finishes a copy of each run. Beside the homes, the folder of a run holds::

    reported.json        the release's own output, as in ``write_studies.py``
    model.safetensors    the last model
    resumed.json         that model's logits, the weights after the interrupted round, and each site's ε
"""

import json
import os
import shutil
import sys
import tarfile
from pathlib import Path

from foedus.cli import main
from foedus.models.modelfile import ModelFile
from foedus.server.commands import init
from foedus.simulations import local
from release_clock import set_clock_back
from release_studies import AUTOMATIC, SCALED_TASK
from write_automatic import POLICY
from write_homes import CERTIFICATE_SECONDS, anonymise, kill_server_after_updates
from write_studies import interrupt, start_federation


def record_run(federation, name, run, *, killed_in):
    from release_scaled_task import predict  # the server does without torch

    federation.terminate("server")
    federation.environment = {"KILLED_IN": str(killed_in)}
    federation.start_server()
    federation.environment = {}
    interrupt(federation, run)
    folder = Path(federation.folder.name).rename(name)
    federation.start_server()
    for index in federation.sites:
        federation.start(index)
    shown = federation.finish(run)
    federation.fetch(run, "last", folder / "model.safetensors")
    logits_NC, _ = predict(ModelFile.open(folder / "model.safetensors").read())
    resumed = federation.describe_round(shown, killed_in) | {"logits": logits_NC.tolist()}
    (folder / "resumed.json").write_text(json.dumps(resumed))


def start_new_datasets(federation):
    from release_scaled_task import NUM_PATIENTS

    for index in federation.sites:
        home = federation.home(index)
        (home / "first-patient").write_text(str(NUM_PATIENTS))
        assert not federation.json("ledger", "new-dataset", "toy", "toy-2", "--home", home)["unchecked"]
    federation.terminate("site-0")
    shutil.copytree(federation.home(0), "renewed/site-0")
    Path("renewed/reported.json").write_text(json.dumps({"sites": [federation.describe_site(0)]}))
    federation.start(0)


def write_private_runs():
    with start_federation("private", 3, SCALED_TASK, POLICY) as federation:
        run = federation.submit_study(f"rounds = 3\n{AUTOMATIC}", SCALED_TASK, seed=1)
        record_run(federation, "measuring", run, killed_in=1)
        start_new_datasets(federation)
        federation.wait_for_sites(3)
        shutil.copy("measuring/model.safetensors", federation.folder / "initial")
        run = federation.submit_initial(f'rounds = 4\n{AUTOMATIC}\nprivacy.layers = "head"')
        record_run(federation, "head", run, killed_in=3)


def write_plain_run():
    with start_federation("exact", 3, SCALED_TASK, "") as federation:
        run = federation.submit_study('rounds = 6\nalgorithm = "auto-schedule"', SCALED_TASK, seed=2)
        record_run(federation, "plain", run, killed_in=5)


def write_archive(archive):
    init.AUTHORITY_SECONDS = 2 * CERTIFICATE_SECONDS
    local.FOEDUS[:] = [sys.executable, __file__]
    write_private_runs()
    write_plain_run()
    with tarfile.open(archive, "w:xz", preset=9) as file:
        for name in ("measuring", "renewed", "head", "plain"):
            file.add(name, filter=anonymise)


if __name__ == "__main__":
    set_clock_back()
    if "KILLED_IN" in os.environ:
        kill_server_after_updates(Path(sys.argv[3]).parent, round=int(os.environ["KILLED_IN"]), count=2)
    if sys.argv[1] in ("server", "site"):
        main()
    else:
        write_archive(sys.argv[1])
