"""An operator submits another tool's checkpoint, and learns the task's model from the sites."""

import asyncio
from contextlib import asynccontextmanager

import numpy as np
import pytest
from foedus.client_sdk.config import TaskEntry
from foedus.errors import ConfigError, LayoutMismatch
from foedus.models.interchange.schema import ModelSchema, TensorRule
from foedus.protos.messages import TaskSchema
from foedus.protos.wire import site_message_to_pb
from foedus.server.api.initial_model import choose_schema
from foedus.server.api.operator import submit
from loopback import TASK, loopback, plan, toy_model
from opt_outs import OPEN_TOML
from real_sites import enrolled, start_site, stop_sites
from safetensors.numpy import save_file

ARRAYS = {"w": np.arange(4, dtype=np.float16), "running": np.array([5.0, 6.0]), "seen": np.array([7], np.int32)}
SCHEMA = ModelSchema(layout_json=toy_model().layout.to_json())
OTHER = SCHEMA.model_copy(update={"rules": {"w": TensorRule(names=("other",))}})

TASK_FILE = """
import numpy as np
import foedus
from foedus.models.layout import Role

def initial(seed):
    return {"w": np.zeros(4, np.float32), "running": np.ones(2, np.float32), "seen": np.array([3])}

def train(arrays, job):
    return arrays | {"w": arrays["w"] + 1}, 1, {}

task = foedus.ArrayTask(name="toy", initial=initial, train=train, roles={"running": Role.BUFFER})
"""


def save(folder, arrays=ARRAYS):
    save_file(arrays, folder / "model.safetensors")
    return folder / "model.safetensors"


@asynccontextmanager
async def run_site(local, code=TASK_FILE, edit_policy=str):
    (local.folder / "task.py").write_text(code)
    home = await enrolled(local, "real", tasks={TASK: TaskEntry(entry=f"{local.folder}/task.py:task")})
    home.policy.write_text(edit_policy(home.policy.read_text()))
    serving = start_site(home)
    try:
        yield
    finally:
        await stop_sites(serving)


async def connect(local, name):
    site = local.site(name)
    await site.connect()
    return site


async def answer(site, text):
    """Answer the next request, or disconnect if ``text`` is None."""
    await site.hear("schema_request")
    site.say(None if text is None else site_message_to_pb(TaskSchema(TASK, text.encode())))


async def submit_among(local, texts, warned):
    sites = [await connect(local, f"s{index}") for index in range(len(texts))]

    async def answer_in_order():
        for site, text in zip(sites, texts, strict=True):
            if text != "silent":
                await answer(site, text)
                while local.fed.sessions.get(site.name) and local.fed.sessions.get(site.name).schema_requests:
                    await asyncio.sleep(0.01)

    run, _ = await asyncio.gather(
        submit(local.operator(), plan(), save(local.folder), warn=warned.append), answer_in_order()
    )
    return local.model(run.initial_sha256)


async def test_a_site_that_is_still_starting_describes_the_task_and_trains_from_the_checkpoint(tmp_path):
    async with loopback(tmp_path) as local, run_site(local):
        settings = plan(cohort={"minimum": 1})
        with pytest.raises(LayoutMismatch, match=r"missing \(1\): seen\nunexpected \(1\): x"):
            await submit(
                local.operator(),
                settings,
                save(tmp_path, {"x": ARRAYS["w"], "w": ARRAYS["w"], "running": ARRAYS["running"]}),
            )
        assert not local.fed.runs.all()
        shown = await local.ended((await submit(local.operator(), settings, save(tmp_path).parent)).id)
        arrays = {name: values.tolist() for name, values in local.model(shown.last_sha256).arrays().items()}
        assert arrays == {"w": [1, 2, 3, 4], "running": [5, 6], "seen": [7]}


async def test_a_site_does_not_describe_a_task_that_its_policy_forbids(tmp_path):
    async with loopback(tmp_path) as local, run_site(local, edit_policy=lambda text: OPEN_TOML):
        with pytest.raises(ConfigError, match="real: the site's policy does not allow the task toy"):
            await submit(local.operator(), plan(), save(tmp_path))


async def test_the_text_of_a_tasks_error_stays_at_the_site(tmp_path):
    failing = TASK_FILE + "def fail():\n    raise ValueError('patient 17')\ntask.layout = fail\n"
    async with loopback(tmp_path) as local, run_site(local, failing):
        with pytest.raises(ConfigError, match="real: ValueError") as raised:
            await submit(local.operator(), plan(), save(tmp_path))
        assert "patient" not in str(raised.value)


@pytest.mark.sample("other")
@pytest.mark.parametrize("first", [OTHER.to_json(), "{", "silent", None], ids=["other", "invalid", "silent", "gone"])
async def test_the_majority_decides(tmp_path, first):
    async with loopback(tmp_path) as local:
        model = await submit_among(local, [first, SCHEMA.to_json(), SCHEMA.to_json()], warned := [])
        assert model.trainable_D.tolist() == [0, 1, 2, 3]
        assert warned == ["task 'toy' has another model at s0"] * (first == OTHER.to_json())


async def test_a_tie_is_refused(tmp_path):
    async with loopback(tmp_path) as local:
        with pytest.raises(ConfigError, match="the sites disagree"):
            await submit_among(local, [OTHER.to_json(), SCHEMA.to_json()], [])


async def test_one_connected_site_does_not_decide_for_a_larger_cohort(tmp_path):
    async with loopback(tmp_path) as local:
        site, *_ = await connect(local, "a"), local.site("b"), local.site("c")
        submitting = submit(local.operator(), plan(cohort={"minimum": 3}), save(tmp_path), wait_seconds=0)
        with pytest.raises(ConfigError, match=r"too few sites described task 'toy' \(1 of 2 needed"):
            await asyncio.gather(submitting, answer(site, SCHEMA.to_json()))


def test_each_digest_needs_its_own_majority():
    digests = {site: {"pretrained": "0" * 64, "random": site * 64} for site in "abc"}
    digests["a"]["pretrained"] = "1" * 64
    schema, others = choose_schema({site: SCHEMA.model_copy(update={"digests": digests[site]}) for site in "abc"}, 3)
    assert (schema.digests, others) == ({"pretrained": "0" * 64}, [])


async def test_if_no_site_describes_the_task_only_a_float32_file_is_submitted(tmp_path):
    async def refuse(site):
        while await site.hear("schema_request"):
            site.say(site_message_to_pb(TaskSchema(TASK, refusal="its model cannot be built")))

    async with loopback(tmp_path) as local:
        refusing = asyncio.create_task(refuse(await connect(local, "anna")))
        with pytest.raises(ConfigError, match="anna: its model cannot be built") as raised:
            await submit(local.operator(), plan(), save(tmp_path))
        assert "foedus task init" in raised.value.hint
        path, warned = save(tmp_path, {"w": np.ones(4, np.float32)}), []
        run = await submit(local.operator(), plan(), path, warn=warned.append)
        assert local.fed.blobs.path(run.initial_sha256).read_bytes() == path.read_bytes()
        assert "submitted unchecked" in warned[0]
        refusing.cancel()
