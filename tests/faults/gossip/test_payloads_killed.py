"""Direct and relayed model transfers between sites resume at the same byte after SIGKILL."""

from __future__ import annotations

from urllib.request import urlopen

import pytest
from foedus.plan import Cohort, Evaluation, Gossip
from foedus.server.config import ServerHome
from services import reserve_port

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIZE = 1 << 20  # values, of 4 bytes each
PARCEL_BYTES = 4 * SIZE


def add(trial, site, value, *, port=None, listen=""):
    """A site that exchanges models with every other; ``listen`` are the lines of [peers] in its ``site.toml``."""
    trial.add(site, value, port=port, start=False, size=SIZE)
    home = trial.folder / site
    with (home / "policy.toml").open("a") as file:
        file.write('\n[peers]\n"*" = "any"\n')
    if listen:
        with (home / "site.toml").open("a") as file:
            file.write(f"\n[peers]\n{listen}")


def gossip(trial):
    cohort = Cohort(minimum=2, deadline_seconds=60)
    return trial.plan(
        1, cohort=cohort, coordinator="gossip", gossip=Gossip(topology="full"), evaluation=Evaluation(every=0)
    )


def has_stored_half(folder):
    """Return whether every unfinished transfer has written the two whole chunks that the proxy let through."""
    try:
        sizes = [path.stat().st_size for path in folder.rglob("*.part")]
    except FileNotFoundError:  # another transfer has just finished
        return False
    return min(sizes, default=0) >= PARCEL_BYTES // 2


def killed_on_the_way(trial, line, name, start, relayed=0):
    """Run until most of a model has passed on a line, and so many were relayed, kill a process and start it again; the
    run must end well.

    Each site sends the other one model to mix, and one when all are merged. Returns how many models' worth of bytes the
    server has sent.
    """
    trial.fed.sign_roster()
    trial.start("a", "b")
    trial.connected("a", "b")
    line.up_to = line.num_up + PARCEL_BYTES * 3 // 4
    run = trial.submit(gossip(trial))
    inbox = ServerHome(trial.folder / "server").inbox
    taken = "*/*/~parcels/*.taken"
    trial.until(lambda: line.waiting and len([*inbox.glob(taken)]) >= relayed, "most of a model has passed")
    trial.until(lambda: has_stored_half(trial.folder), "the receiver has stored what reached it")
    trial.fed.kill(name)
    line.up_to = float("inf")
    line.cut()
    start()
    trial.finished(run)
    assert line.num_up < 2.5 * PARCEL_BYTES  # a chunk that was on its way goes again, a quarter at most
    return sent_by_the_server(trial)


def sent_by_the_server(trial):
    """How many models' worth of bytes."""
    with urlopen(f"http://127.0.0.1:{trial.fed.web_port}/metrics") as page:
        (line,) = [line for line in page.read().decode().splitlines() if 'update_bytes_total{direction="down"}' in line]
    return float(line.split()[-1]) / PARCEL_BYTES


@pytest.mark.parametrize("killed", ["a", "b"], ids=["the sender", "the receiver"])
def test_a_site_is_killed_while_one_brings_the_other_its_model(trial, proxies, killed):
    with proxies.Proxy(reserve_port()) as line:
        add(trial, "a", 1.0)
        add(trial, "b", 3.0, listen=f'listen = "127.0.0.1:{line.target_port}"\naddress = "127.0.0.1:{line.port}"\n')
        sent = killed_on_the_way(trial, line, killed, lambda: trial.start(killed), relayed=1)
        # Both have fetched the first model, a the two that b has left for it; and b, if it was away, the rest of a's.
        assert sent < (4.75 if killed == "b" else 4.25)


def test_the_server_is_killed_while_a_site_leaves_a_model_there(trial, proxy):
    add(trial, "a", 1.0, port=proxy.port)
    add(trial, "b", 3.0)
    killed_on_the_way(trial, proxy, "server", trial.fed.start_server)
