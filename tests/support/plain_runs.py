"""A plan and a federation of processes that opt out of every defence that a test does not state."""

from foedus.core.configuration import validate
from foedus.plan import Plan
from foedus.simulations.local import LocalFederation
from opt_outs import OPEN_POLICY, PLAIN, merge_policy


def plain_keys(keys):
    """Add the opt-outs to a plan's keys. An aggregator without a name is the mean."""
    return merge_policy(PLAIN, keys)


def plain_plan(**keys):
    return validate(Plan, plain_keys(keys), "a test")


class OpenFederation(LocalFederation):
    """Its sites have the open policy, except for the keys in their ``policy``."""

    def __init__(self, *arguments, policy=OPEN_POLICY, **options):
        super().__init__(*arguments, policy=policy, **options)
