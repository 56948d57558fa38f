"""There is no import cycle between modules or folders. Unlike lint-imports, this counts type-only imports."""

from graphlib import TopologicalSorter

import grimp

TASKS = "foedus.client_sdk.tasks"


def to_siblings(importer, imported):
    """Return the two children of the modules' closest common package."""
    ours, theirs = importer.split("."), imported.split(".")
    depth = next((i for i, (a, b) in enumerate(zip(ours, theirs, strict=False)) if a != b), len(theirs)) + 1
    return ".".join(ours[:depth]), ".".join(theirs[:depth])


def test_the_package_has_no_import_cycle():
    graph, sorter = grimp.build_graph("foedus", cache_dir=None), TopologicalSorter()
    modules = graph.find_descendants("foedus")
    for importer in modules - {"foedus.core.extensions"}:  # it names the extensions' types, and loads them on demand
        for imported in graph.find_modules_directly_imported_by(importer) & modules:
            # The parts of TorchTask name its type. lint-imports checks that they do not import it at run time.
            if not (imported == f"{TASKS}.torch_task" and importer.startswith(TASKS)):
                sorter.add(*to_siblings(importer, imported))
    order = list(sorter.static_order())  # raises CycleError with the cycle
    assert order.index("foedus.client_sdk.task") < order.index("foedus.client_sdk.training")
