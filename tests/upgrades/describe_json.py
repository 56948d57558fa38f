"""Run every command that has ``--json`` and print the keys and value types of its output.

Usage: ``python describe_json.py``, in an empty folder.
"""

import json
import subprocess
import sys
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import click
from foedus.cli import root
from foedus.client_sdk.storage.home import SiteHome
from opt_outs import OPEN_POLICY, set_policy
from release_federation import COMMITTEE, GOSSIP, INTERRUPTED, MASKS, TASK, format_plan
from release_studies import ANALYSIS, StudyFederation
from scraping import wait_for
from services import Postgres
from software_tpm import SoftwareTpm, Vendor

HEART = "foedus.examples.heart.task:task_for"
DP_SGD = 'privacy = { unit = "example", noise_multiplier = 2.0 }\nprotection = "none"\naggregator = "mean"'
TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "number", float: "number"}
UNSPLITTABLE = """import foedus
import torch

task = foedus.TorchTask(
    name="slope",
    model=lambda: torch.nn.Sequential(torch.nn.PReLU()),
    loss=lambda model, batch: model(batch[0]).square().mean(),
    train_data=lambda: torch.utils.data.TensorDataset(torch.randn(64, 4)),
)
"""
found = defaultdict(set)


def add_keys(path, value):
    found[path] |= set() if value is None else {TYPES[type(value)]}
    if isinstance(value, dict):
        for key, element in value.items():
            add_keys(f"{path}.{'SITE' if key.startswith('site-') else key}", element)
    elif isinstance(value, list):
        for element in value:
            add_keys(f"{path}[]", element)


class RecordingFederation(StudyFederation):
    def json(self, *arguments):
        command, depth = root, 0
        while isinstance(command, click.Group) and not arguments[depth].startswith("-"):
            command, depth = command.get_command(None, arguments[depth]), depth + 1
        for line in self.invoke(*arguments, "--json").splitlines():
            add_keys(f"foedus {' '.join(arguments[:depth])} $", output := json.loads(line))
        return output.get("data")


def run_training_commands(federation):
    run = federation.submit_plan('aggregator = { name = "multi-krum", f = 1 }', sites=5, rounds=2, seed=1)
    for index in range(5):  # the sites start last, so that `watch` sees the whole run
        federation.start(index)
    federation.json("run", "watch", run)
    federation.last_model(run)
    federation.json("run", "show", run)
    federation.json("site", "preview", "toy", "preview-plain", "--home", "site-0")
    for seed, settings in enumerate((MASKS, GOSSIP), 2):
        run = federation.submit_plan(settings, sites=5, rounds=2, seed=seed)
        federation.finish(run)
        federation.json("run", "show", run)
        federation.json("site", "preview", "toy", f"preview-{seed}", "--plan", "plan.toml", "--home", "site-0")
    federation.json("site", "model", run, "--home", "site-0")
    federation.json("audit", "verify", *(f"site-{index}/merges/{run}" for index in range(5)))
    federation.run_query()
    federation.json("analytics", "show", federation.json("analytics", "ls")[0]["id"])
    federation.json("site", "preview", "--query", "query.toml", "--home", "site-0")
    run = federation.submit_plan(sites=9, rounds=1, seed=0)
    federation.wait(run, lambda shown: shown.state != "queued")
    for verb in ("pause", "resume"):
        federation.json("run", verb, run)
    federation.json("run", "stop", run, "--yes")


def plan_unsplittable_task(federation):
    """Fill the list of refused tensor-parallel degrees, which is empty for a linear model."""
    saved = {path: path.read_text() for path in (Path("site-5/site.toml"), Path("site-5/policy.toml"))}
    code = Path("unsplittable.py").resolve()
    code.write_text(UNSPLITTABLE)
    for (path, text), line in zip(saved.items(), (f'entry = "{code}:task"', 'code_sha256 = "any"'), strict=True):
        path.write_text(f"{text}\n[tasks.slope]\n{line}\n")
    federation.json("site", "plan", "slope", "--processes", 2, "--home", "site-5")
    for path, text in saved.items():
        path.write_text(text)


def write_fixed_models():
    """Write a good and a poor model. Which keys the verdict and the metrics have depends on the scores."""
    from foedus import simulate
    from foedus.examples.heart.data import FEATURES
    from foedus.examples.heart.task import task_for
    from foedus.models.modelfile import write_model

    task = task_for(hospital="cleveland")
    model = task.initial(0)
    weights = model.trainable_D.copy()
    columns = [FEATURES.index(name) for name in ("st_depression", "exercise_angina", "chest_pain_4")]
    weights[[*columns, -1]] = 0.5, 1, 1, -2
    yield write_model(Path("good"), replace(model, trainable_D=weights)).path
    history = simulate({"site": task}, rounds=1, training={"steps": 1, "batch_size": 1000, "learning_rate": 0.001})
    yield write_model(Path("poor"), history.model).path


def run_torch_commands(federation):
    federation.add_site("site-5", HEART, {"hospital": "cleveland"}, policy=OPEN_POLICY)
    set_policy(SiteHome(Path("site-5")), 'datasets.site.metrics = "non-private"')  # exact counts give every metric
    federation.start(5)
    federation.json("task", "init", HEART, "heart", "--with", "hospital=cleveland")
    training = "steps = 1, learning_rate = 0.00001"  # so that the noise changes no prediction
    Path("dp.toml").write_text(f'name = "dp"\ntask = "heart"\nrounds = 1\ntraining = {{ {training} }}\n{DP_SGD}')
    for model in write_fixed_models():
        run = federation.json("run", "submit", "dp.toml", "--model", model)["id"]
        federation.finish(run)
        federation.json("run", "show", run)
    federation.json("site", "plan", "heart", "--processes", 2, "--home", "site-5")
    plan_unsplittable_task(federation)
    federation.json("site", "profile", "heart", "--steps", 1, "--home", "site-5")
    federation.json("audit", "privacy", "dp.toml", "--examples", 200)
    federation.json("simulate")
    federation.json("simulate", "fed-heart", "--case", "FedAvg", "--set", "plan.rounds=1")


def run_maintenance_commands(federation):
    federation.json("new", "project")
    for settings in ("", MASKS, COMMITTEE):
        Path("check.toml").write_text(format_plan(f"rounds = 1\ntraining.steps = 1\n{settings}", 6))
        federation.json("plan", "check", "check.toml", "--sites", 6, "--values", 1000)
    for plan in INTERRUPTED.values():
        run = federation.finish(federation.submit_plan(**plan, sites=5, rounds=1)).id
        federation.json("run", "show", run)
    federation.json("run", "extend", run, "--rounds", 1)
    federation.finish(run)
    federation.json("run", "export", run, "--csv", "metrics.csv")
    federation.json("run", "delete", run, "--yes")
    for index in range(5):
        federation.add_table(index)
        federation.terminate(f"site-{index}")
        federation.start(index)
    wait_for(lambda: sum(site.connected for site in federation.client.sites()) == 5, 300)
    federation.json("run", "show", run := federation.finish(federation.submit_tabular()).id)
    federation.json("site", "model", run, "--out", "tabular.safetensors", "--home", "site-1")
    federation.json("site", "predict", "site-1/costs.csv", "--model", "tabular.safetensors", "--home", "site-1")
    for command in ("ls", "show", "remove costs"):
        federation.json("site", "data", *command.split(), "--home", "site-1")
    with Path("site-1/toy.py").open("a") as file:
        file.write("# edited\n")
    federation.json("site", "approve", "toy", "--yes", "--home", "site-1")
    federation.json("site", "pin-roster-key", Path("site-1/roster-key.pub").read_text().strip(), "--home", "site-1")
    federation.json("server", "backup", "backup.tar", "server")
    federation.json("server", "restore", "backup.tar", "restored")
    with Postgres() as postgres:
        federation.json("server", "migrate", "restored", "--database", postgres.create_database())
    run_dashboard("dashboard", "--operator", federation.operator)


def run_dashboard(name, *options):
    command = [sys.executable, "-m", "foedus", *name.split(), "--json", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dashboard:
        line = dashboard.stdout.readline()
        dashboard.terminate()
    add_keys(f"foedus {name} $", json.loads(line))


def run_analysis_commands(federation):
    Path("analysis.toml").write_text(ANALYSIS)
    federation.add_table(1)  # removed earlier
    for index in range(5):
        federation.json("site", "data", "allow-exact", "--home", federation.home(index))
    federation.json("site", "data", "draft", "site-0/costs.csv")
    federation.json("site", "data", "check", "analysis.toml", "--home", "site-0")
    federation.json("site", "preview", "--query", "analysis.toml", "--home", "site-0")
    federation.json("analytics", "show", federation.json("analytics", "run", "analysis.toml")["id"])
    federation.json("simulate", "analysis.toml", *(f"--table=site-{index}/costs.csv" for index in range(3)))
    federation.json("site", "data", "deny-exact", "cox", "--home", "site-0")


def run_study_commands(federation):
    federation.enrol_researcher()
    federation.json("roster", "sign", "--yes")
    policy = Path("site-0/policy.toml")
    original = policy.read_text()
    federation.terminate("site-0")
    set_policy(SiteHome(policy.parent), {"approve_studies": True})
    federation.start(0)
    run = federation.submit_study("rounds = 1000\ntraining.steps = 1", TASK, seed=7)
    federation.approve(0)
    federation.wait(run, lambda shown: len(shown.rounds) > 1)
    federation.json("site", "studies", "withdraw", run, "--reason", "A test", "--home", "site-0")
    federation.json("site", "studies", "show", run, "--home", "site-0")
    federation.json("run", "amend", run, "--remove-site", "site-0")
    federation.json("run", "stop", run, "--yes")
    command = [sys.executable, "-m", "foedus", "analytics", "run", "query.toml", "--operator", federation.researcher]
    federation.start_process("query", command)
    query = federation.wait_for_study(0)["id"]
    federation.json("analytics", "cancel", query)
    federation.json("site", "studies", "decline", query, "--home", "site-0")
    policy.write_text(original)
    federation.json("site", "report", "report.html", "--home", "site-0")
    run_dashboard("site dashboard", "--no-browser", "--home", "site-0")
    federation.json("server", "sites", "role", "researcher", "viewer")
    federation.json("server", "audit-log", "--limit", 1000)
    for key in ("code", "phase", "round", "site"):  # of a refusal, which depends on the timing of the withdrawal
        found.pop(f"foedus server audit-log $.data[].fields.{key}", None)


def run_evaluation_commands(federation):
    run = federation.finish(federation.submit_plan(sites=5, rounds=1, seed=8)).id
    federation.json("run", "submit", "plan.toml", "--dry-run")
    evaluation = federation.json("run", "evaluate", run)["id"]
    federation.finish(evaluation)
    federation.json("run", "show", evaluation)
    federation.json("ledger", "recover", "--assume", "unused", "--home", "site-0")


def run_attestation_command(federation):
    config = Path("site-0/site.toml")
    original = config.read_text()
    with SoftwareTpm() as tpm:
        settings = tpm.provision_attestation_key(Vendor.create())
        table = "".join(f'{key} = "{value}"\n' for key, value in settings.items())
        config.write_text(f"{original}\n[attestation]\n{table}")
        federation.json("site", "attestation", "--home", "site-0")
    config.write_text(original)


def start_new_dataset(federation):
    """The task gets another hospital's records. It names no person, which fills the list of unchecked gaps."""
    config = Path("site-5/site.toml")
    config.write_text(config.read_text().replace("cleveland", "hungary"))
    federation.json("site", "approve", "heart", "--equal-rows", "patients", "--yes", "--home", "site-5")
    set_policy(SiteHome(config.parent), {"max_epsilon": 8.0})
    federation.json("ledger", "new-dataset", "heart", "heart-2", "--yes", "--home", "site-5")


def run_administration_commands(federation):
    federation.json("site", "studies", "--home", "site-5")  # it now has a budget
    federation.enrol(6, policy="max_epsilon = 8.0")
    federation.add_table(6, "--person", "none")
    federation.json("site", "status", "--home", "site-6")
    for command in ("site status", "site doctor", "ledger show", "ledger export", "ledger verify"):
        for home in ("site-0", "site-5"):
            federation.json(*command.split(), "--home", home)
    for command in (
        "run ls",
        "roster show",
        "roster key --file other.key --on-server-anyway",
        "server init other --federation other --address 127.0.0.1:8443",
        "server status",
        "server sites ls",
        "server sites suspend site-0 --yes",
        "server sites approve site-0 --yes",
        "server sites revoke site-0 --yes",
        "server audit server",
        "server drain",
    ):
        federation.json(*command.split())
    federation.json("task", "digest", f"{TASK}:task_for")


if __name__ == "__main__":
    with RecordingFederation(Path.cwd()) as federation:
        federation.start_server()
        for index in range(5):
            federation.enrol(index)
        federation.json("roster", "sign", "--yes")
        run_training_commands(federation)
        run_maintenance_commands(federation)
        run_evaluation_commands(federation)
        run_analysis_commands(federation)
        run_study_commands(federation)
        run_attestation_command(federation)
        run_torch_commands(federation)
        federation.json("site", "evaluate", "--home", "site-5")
        federation.json("site", "adapt", "--home", "site-5")
        federation.json("task", "check", HEART, "--plan", "dp.toml", "--with", "hospital=cleveland")
        federation.json("task", "export", HEART, "heart", "exported", "--with", "hospital=cleveland")
        start_new_dataset(federation)
        run_administration_commands(federation)
    failed = subprocess.run([sys.executable, "-m", "foedus", "run", "ls", "--json"], capture_output=True)
    add_keys("error $", json.loads(failed.stdout))
    print(json.dumps({path: " ".join(sorted(types)) for path, types in found.items()}))
