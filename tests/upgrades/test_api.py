"""Every name, member and parameter that a release's Python reference showed still works under the same import path."""

import inspect
import pkgutil
from inspect import Parameter

import pytest
from release import PREVIOUS, RELEASES, ROOT

RECORDED = {name: release for name, release in RELEASES.items() if (release.recorded / "api.tsv").exists()}
# The changelog of the next release has the upgrade step for each.
MOVED = {"foedus.client_sdk." + "connection.results": "foedus.client_sdk.agent.connection.results"}
REMOVED = {
    "foedus:TorchTask": ["source_files"],
    "foedus:TorchTask.source_files": ["source_files"],
    "foedus:TorchTask.find_units": ["held_out"],
    "foedus.extensions.analytics.answer:Answers.to_json": ["with_unmatched"],
}


def list_parameters(owner, name):
    parameters = list(inspect.signature(getattr(owner, name)).parameters.values())
    is_method = inspect.isclass(owner) and inspect.isfunction(inspect.getattr_static(owner, name))
    return parameters[1:] if is_method else parameters


def find_broken(recorded, parameters, inherited=()):
    """Yield each parameter that is gone, has moved or has become required."""
    words = [word for word in recorded.strip("()").split(", ") if word]
    positional = [one.name for one in parameters if one.kind is Parameter.POSITIONAL_OR_KEYWORD]
    keywords = [one.name for one in parameters if one.kind is Parameter.KEYWORD_ONLY]
    for index, word in enumerate(words):
        name = word.rstrip("=")
        if word == "**":
            works = any(one.kind is Parameter.VAR_KEYWORD for one in parameters)
        elif word == "*args":
            works = any(one.kind is Parameter.VAR_POSITIONAL for one in parameters)
        elif {"*", "*args"} & {*words[: index + 1]}:
            works = name in ("*", *positional, *keywords)
        else:
            works = positional[index : index + 1] == [name]
        if not works:
            yield name
    for one in parameters:
        if one.name in (*positional, *keywords) and one.default is one.empty and one.name not in (*words, *inherited):
            yield one.name


def check(item, recorded):
    """Return what no longer works of one recorded item."""
    module, _, path = item.partition(":")
    parent, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(f"{MOVED.get(module, module)}:{parent}")
    fields = {field for base in getattr(owner, "__mro__", ()) for field in inspect.get_annotations(base)}
    if not hasattr(owner, name):
        return [] if name in fields else [name]
    if not recorded:
        return [name] if parent and inspect.isfunction(getattr(owner, name)) and name not in fields else []
    bases = getattr(getattr(owner, name), "__mro__", ())[1:]
    inherited = [field for base in bases for field in inspect.get_annotations(base)]  # recorded with the base
    return list(find_broken(recorded, list_parameters(owner, name), inherited))


@pytest.mark.parametrize("release", RECORDED.values(), ids=RECORDED)
def test_the_released_names_still_work(release):
    items, broken = release.read_snapshot("api"), {}
    assert "foedus:TorchTask.train_data" in items
    for item, recorded in items.items():
        try:
            broken[item] = [name for name in check(item, recorded) if name not in REMOVED.get(item, ())]
        except ModuleNotFoundError as error:
            if error.name.startswith("foedus"):  # otherwise an extra is not installed
                raise
    assert {item: names for item, names in broken.items() if names} == {}


def test_the_changelog_names_each_removal():
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    shown = PREVIOUS.read_snapshot("api")
    removed = [name for item, names in REMOVED.items() for name in names if name in item + shown.get(item, "")]
    assert [name for name in removed if f"`{name}`" not in changelog] == []


@pytest.mark.parametrize(
    ("item", "recorded", "broken"),
    [
        ("foedus:connect", "(operator_home=)", []),
        ("foedus:disconnect", "()", ["disconnect"]),
        ("foedus:connect", "(home=, *, retries=, **)", ["home", "retries", "**"]),
        ("foedus:write_report", "(folder, results)", ["folder", "results"]),
        ("foedus:write_report", "(results, folder=)", ["folder"]),
        ("foedus.server.api.results:Run.epsilon", "", ["epsilon"]),
        ("foedus.server.api.results:Run.frame", "", ["frame"]),
    ],
)
def test_a_change_is_found(item, recorded, broken):
    assert check(item, recorded) == broken
