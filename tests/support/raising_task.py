"""A task whose marked records raise in the dataset, the collate function, the forward pass or the backward pass."""

import torch
from foedus import TorchTask, TrainingJob
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

WIDTH, NUM_SOUND = 8, 12
FAULTS = ("read", "collate", "dtype", "forward", "label", "backward")
_MARKS = {"forward": 77.0, "backward": 88.0, "hook": 66.0}  # "hook" works, but takes another graph


class Records:
    """Sound records, and a faulty one at the start and after every other one."""

    def __init__(self, faults=(), *, ragged=False):
        draw = torch.Generator().manual_seed(0)
        self.rows = [(torch.randn(2 + ragged * (n % 2), WIDTH, generator=draw), n % 3, "") for n in range(NUM_SOUND)]
        for number, fault in enumerate(faults):
            self.rows.insert(3 * number, (torch.ones(2, WIDTH), 0, fault))

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        x, label, fault = self.rows[index]
        if fault == "read":
            raise OSError("damaged scan")
        if fault in _MARKS:
            return torch.full_like(x, _MARKS[fault]), label
        return (
            None if fault == "collate" else x.double() if fault == "dtype" else x.clone(),
            9 if fault == "label" else label,
        )


def _refuse_gradient(_grad):
    raise RuntimeError("no gradient")


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.fc1, self.fc2 = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return x + self.fc2(self.fc1(x).tanh())


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks, self.head = nn.ModuleList([Block(), Block()]), nn.Linear(WIDTH, 3)

    def forward(self, x):
        marks = {fault: bool((x == mark).any()) for fault, mark in _MARKS.items()}
        hidden = self.blocks[0](x)
        if marks["forward"]:
            raise ValueError("implausible value")
        if marks["backward"] and hidden.requires_grad:
            hidden.register_hook(_refuse_gradient)
        if marks["hook"] and hidden.requires_grad:
            hidden.register_hook(lambda grad: grad)
        return self.head(self.blocks[1](hidden)[:, -1])


def example_losses(model, batch):
    batch[0].add_(1).sub_(0.5 * (batch[0] < 50) + 1)  # in place, so a repeated pass must load its input again
    return cross_entropy(model(batch[0]), batch[1], reduction="none")


def pad(rows):
    return pad_sequence([row[0] for row in rows], batch_first=True), torch.tensor([row[1] for row in rows])


def task(faults=FAULTS, batched=True, ragged=False):
    return TorchTask(
        name="raising",
        model=Network,
        loss=lambda model, batch: example_losses(model, batch).mean(),
        example_losses=example_losses if batched else None,
        collate=pad if ragged else default_collate,
        train_data=lambda: Records(faults, ragged=ragged),
        test_data=lambda: Records(ragged=ragged),
    )


def sum_by_hand(work, clip_norm, people=None):
    """The sum of the clipped gradients of the sound records, or of each person's mean, by autograd."""
    records, model = work.train_data(), work.fresh()
    people = list(people or range(len(records)))
    means = dict.fromkeys(people, 0)
    for index, (_, _, fault) in enumerate(records.rows):
        if fault in ("", "hook"):
            grads = torch.autograd.grad(work.loss(model, work.collate([records[index]])), list(model.parameters()))
            flat = torch.cat([grad.flatten() for grad in grads]).double()
            means[people[index]] += flat / people.count(people[index])
    total = sum(g * min(1, clip_norm / float(g.norm())) for g in means.values() if torch.is_tensor(g))
    parts = total.split([p.numel() for p in model.parameters()])
    return {name: part.view_as(p).numpy() for (name, p), part in zip(model.named_parameters(), parts, strict=True)}


def sum_by_step(work, clip_norm, count):
    """The same sum, from one full-batch step of DP-SGD with negligible noise."""
    start, privacy = work.initial(0), ExamplePrivacy(noise_multiplier=1e-9, clip_norm=clip_norm)
    training = LocalTraining(steps=1, batch_size=count, learning_rate=count)
    job = TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)
    end = work.train_privately(start, job).model
    return {name: value - end.arrays()[name] for name, value in start.arrays().items()}
