"""Run a statistical method on sites' columns in memory, through the real encoding."""

import numpy as np
from foedus.columns.dictionary import Variable
from foedus.extensions.analytics.analyses.encoding import count_counters, decode_sums, encode_sums
from foedus.extensions.analytics.analyses.method import Context, Records, Request


def make_context(method, dictionary=None, **settings):
    defined = dictionary or {}
    names = method.list_columns()
    return Context(variables={name: Variable(**defined.get(name, {"type": "number"})) for name in names}, **settings)


def fit(method, sites, dictionary=None, rng=None, **settings):
    """Return the method's result. Each site maps column names to numbers, with categories as indices."""
    context = make_context(method, dictionary, **settings)
    method.check(context)
    tables = [Records({name: np.asarray(site[name], float) for name in context.variables}) for site in sites]
    steps, sums = method.fit(context), None
    for _ in range(method.count_steps(context) + 1):
        try:
            request = Request.model_validate_json(steps.send(sums).model_dump_json())
        except StopIteration as finished:
            return finished.value
        num_counts, num_reals = method.count_values(request, context)
        total = np.sum([encode_sums(method.compute_sums(request, table, context)) for table in tables], axis=0)
        assert len(total) == count_counters(num_counts, num_reals)
        deviation = 0.0
        if context.noise_multiplier:
            deviation = context.noise_multiplier * method.compute_sensitivity(context).l2
            total += np.rint(rng.normal(0, deviation, len(total))).astype(np.int64)
        sums = decode_sums(total, num_counts, deviation)
    raise AssertionError("the method requests more sums than count_steps allows")
