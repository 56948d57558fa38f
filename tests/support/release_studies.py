"""Submit, approve and inspect signed studies. This module is also imported under the releases."""

from pathlib import Path

import safetensors.numpy
from foedus.client_sdk.storage.home import SiteHome
from foedus.models.modelfile import ModelFile
from foedus.simulations.local import read_roster_key
from release_federation import COMMITTEE, MASKS, Federation, format_plan, invoke
from scraping import wait_for

PRIVATE_TASK = Path(__file__).with_name("release_private_task.py")
AUTOMATIC_TASK = Path(__file__).with_name("release_automatic_task.py")
SCALED_TASK = Path(__file__).with_name("release_scaled_task.py")
AUTOMATIC = 'protection = "auto"\naggregator.name = "robust"\nprivacy.target_epsilon = 8.0'
PURPOSE = 'purpose = "A test"\napproval_reference = "1"'
ANALYSIS = f"""
name = "costs"
{PURPOSE}
analyses = [{{ method = "linear", outcome = "cost", predictors = ["days"] }}]

[dictionary]
cost = {{ type = "number", range = [0, 1000] }}
days = {{ type = "number", unit = "days", range = [0, 100] }}
"""
HOMOMORPHIC = 'rounds = 3\nprotection = "homomorphic"\ntraining.steps = 1'
SHARED_NOISE = f"""
rounds = 2
{MASKS}
training = {{ steps = 1, batch_size = 1000 }}
privacy = {{ unit = "example", noise = "shared", target_epsilon = 2.0 }}
evaluation.every = 0
"""
TUNED = f"""
rounds = 3
{COMMITTEE}
training.steps = 5
privacy = {{ tune = "auto", target_epsilon = 6.0 }}
evaluation.every = 0
"""


class StudyFederation(Federation):
    """A federation in which an invited researcher submits the studies."""

    @property
    def sites(self):
        return range(len(list(self.folder.glob("site-*/site.toml"))))

    @property
    def researcher(self):
        return self.folder / "researcher"

    def enrol_researcher(self):
        invitation = self.json("server", "invite", "researcher", "--role", "researcher", "--approved")["invitation"]
        invoke("site", "join", invitation, "--home", self.researcher)
        key = read_roster_key(self.roster_key).public_key().public_bytes_raw().hex()
        invoke("roster", "pin", key, "--operator", self.researcher)

    def submit_study(self, settings, task, *, seed):
        (self.folder / "initial").unlink(missing_ok=True)  # earlier releases have no --force
        self.json("task", "init", f"{task}:task_for", self.folder / "initial", "--with", "index=0", "--seed", seed)
        return self.submit_initial(settings)

    def submit_initial(self, settings):
        """Submit a study that starts from the model in the file ``initial``."""
        plan = self.folder / "plan.toml"
        plan.write_text(format_plan(f"{PURPOSE}\n{settings}", len(self.sites)))
        return self.json("run", "submit", plan, "--operator", self.researcher)["id"]

    def wait_for_study(self, index):
        """Return the study that needs a site's decision."""

        def list_waiting():
            studies = self.json("site", "studies", "--home", self.home(index))
            return [study for study in studies if study["state"] == "waiting"]

        (study,) = wait_for(list_waiting, 300)
        return study

    def approve(self, index, *flags):
        study = self.wait_for_study(index)
        flags = *flags, "--digest", study["sha256"], "--home", self.home(index)
        self.json("site", "studies", "approve", study["id"], *flags)
        return study["id"]

    def approve_everywhere(self):
        (study,) = {self.approve(index) for index in self.sites}
        return study

    def describe_site(self, index):
        commands = ("site studies", "ledger show", "ledger export", "ledger verify")
        return {command: self.json(*command.split(), "--home", self.home(index)) for command in commands}

    def describe_round(self, shown, number):
        """Return the weights of a finished run after one of its rounds, and each site's ε for each dataset."""
        model = ModelFile.open(self.home(0) / "models" / shown.rounds[number - 1].model_sha256).read()
        ledgers = [self.json("ledger", "show", "--home", self.home(index)) for index in self.sites]
        epsilons = [{row["dataset"]: row["price"]["epsilon"] for row in ledger} for ledger in ledgers]
        return {"weights": model.trainable_D.tolist(), "epsilons": epsilons}

    def describe_tuned_run(self, shown):
        """Return the model and the settings from which a finished run began its last round, and each site's ε."""
        model = ModelFile.open(self.home(0) / "models" / shown.rounds[-2].model_sha256).read()
        broadcast = max(SiteHome(self.home(0)).broadcasts.iterdir(), key=lambda path: path.stat().st_mtime)
        ledgers = [self.json("ledger", "show", "--home", self.home(index)) for index in self.sites]
        return {
            "model": model.trainable_D.tolist(),
            "settings": safetensors.numpy.load_file(broadcast)["settings"].tolist(),
            "epsilons": [ledger[0]["price"]["epsilon"] for ledger in ledgers],
        }
