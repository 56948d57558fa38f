"""A file of outcomes, from which an interrupted run of tests, mutations or make targets resumes."""

import hashlib
import json
from contextlib import suppress

from changes import GitError, git

UNCHANGED = "unchanged"  # instead of a commit: only outcomes from exactly the present files count


def identify_checkout(root):
    """Return the commit, followed by a digest of any uncommitted changes. Without a history, return None."""
    try:
        [commit] = git(root, "rev-parse", "HEAD")
        changed = git(root, "diff", "--name-only", "--no-renames", "HEAD")
        changed += git(root, "ls-files", "--others", "--exclude-standard")
    except (GitError, FileNotFoundError):
        return None
    digest = hashlib.sha256()
    for name in sorted(changed):
        digest.update(repr((name, (root / name).is_file() and (root / name).read_bytes())).encode())
    return f"{commit}+{digest.hexdigest()[:12]}" if changed else commit


def read_records(path):
    """Return the latest record of each name."""
    records = {}
    with suppress(FileNotFoundError), path.open() as file:
        for line in file:
            with suppress(json.JSONDecodeError):  # a killed run may leave half a line
                record = json.loads(line)
                records[record["test"]] = record
    return records


class Progress:
    def __init__(self, root, path):
        self.root, self.path, self.checkout = root, root / path, identify_checkout(root)

    def add(self, name, outcome, **details):
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a") as file:
            file.write(json.dumps({"test": name, "commit": self.checkout, "outcome": outcome, **details}) + "\n")

    def list_done(self, since, outcomes=("passed",)):
        """Return the names whose latest outcome is one of ``outcomes``, from the commit ``since`` or later."""
        records = [record for record in read_records(self.path).values() if record["commit"]]
        if since == UNCHANGED:
            records = [record for record in records if record["commit"] == self.checkout]
        else:
            commits = {*git(self.root, "rev-list", "-1", since), *git(self.root, "rev-list", f"{since}..HEAD")}
            records = [record for record in records if record["commit"].partition("+")[0] in commits]
        return {record["test"] for record in records if record["outcome"] in outcomes}
