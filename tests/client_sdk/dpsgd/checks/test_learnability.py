"""DP-SGD refuses a task that cannot learn before the charge, whatever the records hold, and no other task."""

from dataclasses import replace

import foedus
import pytest
import torch
from foedus import TorchTask
from foedus.client_sdk.losses import CausalLMLoss
from foedus.client_sdk.task import TrainingJob
from foedus.errors import CannotLearn, ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import observe_passes
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

JOB = TrainingJob(
    run="r", round=1, site="a", seed=0, training=LocalTraining(steps=1), privacy=ExamplePrivacy(noise_multiplier=1.0)
)
DRAW = torch.Generator().manual_seed(0)
X, REAL = torch.randn(40, 6, generator=DRAW), torch.rand(40, generator=DRAW)
LABELS, TOKENS = torch.randint(3, (40,), generator=DRAW), torch.randint(5, 30, (40, 7), generator=DRAW)
FLAGS = (LABELS > 0).float()


def make(loss, *columns, model=lambda: nn.Linear(6, 3), **fields):
    fields.setdefault("train_data", lambda: TensorDataset(*columns))
    return TorchTask(name="t", model=model, loss=loss, **fields)


def cox(model, batch, epsilon=0.0):
    order = batch[1].argsort(descending=True)
    risk, event = model(batch[0])[order, 0], batch[2][order]
    return (((risk.exp().cumsum(0) + epsilon).log() - risk) * event).sum() / event.sum()


def info_nce(model, batch):
    scores = functional.normalize(model(batch[0])) @ functional.normalize(model(batch[1])).T / 0.07
    return functional.cross_entropy(scores, torch.arange(len(scores)))


def pairwise(model, batch):
    scores, pairs = model(batch[0])[:, 0], batch[1][:, None] > batch[1]
    return functional.softplus(scores - scores[:, None])[pairs].mean() if pairs.any() else torch.tensor(0.0)


def correlation(model, batch):
    return -torch.corrcoef(torch.stack([model(batch[0])[:, 0], batch[1]]))[0, 1]


def entropy(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def hash_words(pairs):
    def encode(text):
        return torch.tensor([sum(map(ord, word)) % 6 for word in text.split()]).bincount(minlength=6).float()

    return [torch.stack([encode(pair[side]) for pair in pairs]) for side in (0, 1)] + [["pair"] * len(pairs)]


def with_severity(average):
    """Return a loss with a second term, which averages over the flagged examples."""
    return lambda m, b: entropy(m, b) + average(m(b[0])[:, 0].square(), b[2])


def group_gap(errors, flags):
    return ((errors * flags).sum() / flags.sum() - errors[flags == 0].mean()).square()


class Missing(list):
    def __getitem__(self, index):
        raise FileNotFoundError(f"/scans/patient-{index}.nii")


ZERO, NAN, DETACHED = "on one example is zero", "on one example is NaN", "has no gradient"
HOPELESS = {
    "cox": (make(cox, X, REAL, FLAGS), ZERO),
    "cox-with-epsilon": (make(lambda m, b: cox(m, b, 1e-7), X, REAL, FLAGS), ZERO),
    "cox-with-weight-penalty": (make(lambda m, b: cox(m, b) + 0.01 * m.weight.norm(), X, REAL, FLAGS), ZERO),
    "cox-in-bf16": (make(cox, X, REAL, FLAGS, precision="bf16"), ZERO),
    "cox-declared-per-example": (
        make(cox, X, REAL, FLAGS, example_losses=lambda m, b: -m(b[0])[:, 0].log_softmax(0)),
        ZERO,
    ),
    "in-batch-negatives": (make(info_nce, X, X + 1, model=lambda: nn.Sequential(nn.Dropout(), nn.Linear(6, 3))), ZERO),
    "in-batch-negatives-of-texts": (make(info_nce, train_data=lambda: [("a b", "c d")] * 9, collate=hash_words), ZERO),
    "pairwise-ranking": (make(pairwise, X, LABELS), ZERO),
    "correlation": (make(correlation, X, REAL), NAN),
    "standardised-outputs": (
        make(lambda m, b: (m(b[0])[:, 0] / m(b[0])[:, 0].std() - b[1]).square().mean(), X, REAL),
        NAN,
    ),
    "gap-between-groups": (make(with_severity(group_gap), X, LABELS, FLAGS.long()), NAN),
    "normalised-mask": (
        make(with_severity(lambda e, f: e @ (f / f.sum())), X, LABELS, FLAGS.long()),
        "a part of the records",
    ),
    "hardest-negatives": (make(lambda m, b: m(b[0])[:, 0].topk(3).values.mean(), X), "only on batches"),
    "detached": (make(lambda m, b: entropy(m, b).detach(), X, LABELS), DETACHED),
    "rewrapped": (make(lambda m, b: torch.tensor(entropy(m, b).item(), requires_grad=True), X, LABELS), DETACHED),
    "error-rate": (make(lambda m, b: (m(b[0]).argmax(1) != b[1]).float().mean(), X, LABELS), DETACHED),
    "wrong-width": (make(entropy, X[:, :5], LABELS), "raises RuntimeError"),
    "wrong-dtype": (make(entropy, X.double(), LABELS), "raises RuntimeError"),
    "wrong-key": (make(lambda m, b: m(b["y"]).sum(), train_data=lambda: [{"x": x} for x in X]), "raises KeyError"),
    "missing-files": (make(entropy, train_data=lambda: Missing(range(40))), "no training example can be read"),
}


@pytest.mark.parametrize("name", HOPELESS)
def test_a_task_without_a_gradient_on_one_example_is_refused(name):
    task, cause = HOPELESS[name]
    with pytest.raises(CannotLearn, match=cause) as refusal:
        task.private_terms(JOB)
    assert refusal.value.hint
    assert not any(character.isdigit() for character in str(refusal.value)), "it quotes no shape, index or value"


class LoRA(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.a, self.b = nn.Linear(6, 3).requires_grad_(False), nn.Linear(6, 2), nn.Linear(2, 3, bias=False)
        nn.init.zeros_(self.b.weight)

    def forward(self, x):
        return self.base(x) + self.b(self.a(x))


class Text(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.rnn, self.out = nn.Embedding(30, 4), nn.GRU(4, 4, batch_first=True), nn.Linear(4, 30)

    def forward(self, input_ids, attention_mask=None):
        hidden = self.embed(input_ids)
        return self.out(hidden if attention_mask is None else hidden * attention_mask[..., None])


def masked_tokens(model, batch):
    masked = batch[0] == 29
    return functional.cross_entropy(model(batch[0])[masked], batch[0][masked]) if masked.any() else torch.tensor(0.0)


def at_end_token(model, batch):
    return functional.cross_entropy(model(batch[0])[batch[0] == 29], batch[1])


def packed(model, batch):
    words = nn.utils.rnn.pack_padded_sequence(model.embed(batch[0]), batch[1], batch_first=True, enforce_sorted=False)
    return functional.cross_entropy(model.out(model.rnn(words)[1][0]), batch[2])


def dice(model, batch):
    predicted = model(batch[0]).sigmoid()
    return 1 - 2 * (predicted * batch[1]).sum() / (predicted.sum() + batch[1].sum())


def triplet(model, batch):
    return functional.triplet_margin_loss(*map(model, batch))


ENDED = functional.pad(TOKENS.clamp(max=28), (0, 1), value=29)
ORDINARY = {
    "lora": make(entropy, X, LABELS, model=LoRA),
    "relu-without-bias": make(entropy, X, LABELS, model=lambda: nn.Sequential(nn.ReLU(), nn.Linear(6, 3, bias=False))),
    "inputs-above-a-threshold": make(lambda m, b: (m(b[0]) * (b[0][:, :1] > 50)).square().mean(), X * 100),
    "masked-tokens": make(masked_tokens, ENDED, model=Text),
    "end-token": make(at_end_token, ENDED, LABELS, model=Text),
    "ignore-index": make(lambda m, b: functional.cross_entropy(m(b[0]), b[1], ignore_index=0), X, LABELS),
    "labels-from-ten": make(lambda m, b: functional.cross_entropy(m(b[0]), b[1] - 10), X, LABELS + 10),
    "years": make(lambda m, b: functional.cross_entropy(m(b[0] - 2000)[:, 0], b[1]), TOKENS + 2000, LABELS, model=Text),
    "lengths": make(packed, TOKENS, LABELS + 2, LABELS, model=Text),
    "hinge": make(lambda m, b: functional.relu(1 - m(b[0])[:, 0] * b[1]).mean(), X, 2 * FLAGS - 1),
    "own-negatives": make(triplet, X, X + 1, X - 1),
    "dice": make(dice, X, (X[:, :3] > 0).float()),
    "bare-squeeze": make(
        lambda m, b: functional.binary_cross_entropy(m(b[0])[:, :1].sigmoid().squeeze(), b[1]), X, FLAGS
    ),
    "squeezed-logits": make(lambda m, b: functional.cross_entropy(m(b[0]).squeeze(), b[1]), X, LABELS),
    "masked-term": make(with_severity(lambda e, f: (e * f).sum() / f.sum()), X, LABELS, FLAGS),
    "log-time": make(with_severity(lambda e, time: (e * time.log()).mean()), X, LABELS, REAL),
    "relative-error": make(with_severity(lambda e, y: e.sum() / y.sum()), X, LABELS, REAL),
    "token-mask": make(with_severity(lambda e, f: (e @ (f / f.sum())).sum()), X, LABELS, torch.ones(40, 2)),
    "trimmed-padding": make(lambda m, b: (m(b[0]) * b[0][:, : b[1].max()].mean()).square().mean(), X, LABELS + 1),
    "unlabelled-examples": make(lambda m, b: m(b[0])[:, 0].square() @ (b[1] / b[1].sum()), X, FLAGS),
    "tiny-loss": make(lambda m, b: 1e-9 * entropy(m, b), X, LABELS),
    "with-a-contrastive-term": make(lambda m, b: entropy(m, b) + info_nce(m, [b[0], b[0] + 1]), X, LABELS),
    "validated-targets": make(
        lambda m, b: -torch.distributions.Poisson(m(b[0]).exp()).log_prob(b[1] - 7).mean(), X, X[:, :3] * 0 + 9
    ),
    "class-names": make(
        lambda m, b: functional.cross_entropy(m(b[0]), torch.tensor([["no", "yes"].index(name) for name in b[1]])),
        train_data=lambda: [(x, "yes") for x in X],
    ),
    "mappings-with-masks": make(
        CausalLMLoss(),
        model=Text,
        train_data=lambda: [{"input_ids": t, "attention_mask": t > 6, "labels": t.where(t > 6, -100)} for t in TOKENS],
    ),
    "one-malformed-record": make(entropy, train_data=lambda: [(X[0, :5], 0), *zip(X, LABELS, strict=True)]),
    "needs-autocast": make(entropy, X.bfloat16(), LABELS, precision="bf16"),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_a_task_that_can_learn_is_accepted(name):
    assert ORDINARY[name].private_terms(JOB).steps == 1


@pytest.mark.parametrize("task", [ORDINARY["inputs-above-a-threshold"], ORDINARY["hinge"], HOPELESS["cox"][0]])
def test_the_check_shows_the_loss_no_value_of_a_record(task):
    def list_inputs(change):
        seen, data = [], TensorDataset(*map(change, task.train_data().tensors))

        def loss(model, batch):
            seen.append([part.tolist() for part in batch])
            return task.loss(model, batch)

        try:
            with observe_passes(collisions=False):  # random slots would vary the rehearsal's number of passes
                replace(task, loss=loss, train_data=lambda: data).private_terms(JOB)
        except CannotLearn as error:
            seen.append(str(error))
        return seen

    real = list_inputs(torch.clone)
    assert len(real) > 2
    assert real == list_inputs(torch.zeros_like) == list_inputs(lambda column: column * torch.nan)


def test_state_outside_the_model_is_refused_before_the_charge():
    calls = []
    task = make(lambda m, b: calls.append(None) or entropy(m, b) * len(calls), X, LABELS)
    with pytest.raises(ConfigError, match="changes from call to call"):
        task.private_terms(JOB)


def test_a_run_is_checked_once_and_its_parameters_again():
    calls = []

    def loss(model, batch):
        calls.append(None)
        return cox(model, batch) if foedus.current_parameters() else entropy(model, [batch[0], batch[2].long()])

    task = make(loss, X, REAL, FLAGS)
    task.private_terms(JOB)
    calls.clear()
    task.private_terms(replace(JOB, round=2))
    assert not calls
    settings = {"rounds": 1, "training": {"steps": 1, "parameters": {"cox": True}}}
    with pytest.raises(CannotLearn):
        foedus.simulate({"a": task}, privacy={"unit": "example", "noise_multiplier": 1.0}, **settings)
    assert foedus.simulate({"a": task}, **settings).rounds, "without DP-SGD, the task trains"
