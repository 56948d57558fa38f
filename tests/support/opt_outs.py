"""The opt-outs of the three defences, for tests of a mechanism that noise, masks or approvals would hide."""

import tomllib

import tomlkit

# Put a test's own keys on the right: ``PLAIN | {"protection": "masks"}``.
PLAIN = {"privacy": None, "protection": "none", "aggregator": {"name": "mean"}}
PLAIN_TOML = 'privacy = "none"\nprotection = "none"\n'

OPEN_POLICY = {"max_epsilon": "none", "approve_studies": False, "protections": ["none", "masks", "committee"]}
OPEN_TOML = tomlkit.dumps(OPEN_POLICY)
OPEN_FLAGS = ("--profile", "open", "--max-epsilon", "none", "--no-approve-studies")


def merge_policy(*parts):
    """Merge policies, each given as TOML or as a dictionary. Later keys replace earlier ones."""
    merged = {}
    for part in parts:
        for key, value in (tomllib.loads(part) if isinstance(part, str) else part).items():
            both_are_tables = isinstance(value, dict) and isinstance(merged.get(key), dict)
            merged[key] = merge_policy(merged[key], value) if both_are_tables else value
    return merged


def format_open_policy(*parts):
    """Return the text of a policy that opts out of whatever ``parts`` do not set."""
    return tomlkit.dumps(merge_policy(OPEN_POLICY, *parts))


def set_policy(home, *parts):
    """Set keys in a site's policy, and keep the others."""
    home.policy.write_text(tomlkit.dumps(merge_policy(home.policy.read_text(), *parts)))
