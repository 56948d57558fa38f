"""The command line with its clock at the time of the recorded homes. It also runs under the releases."""

import os
import time

from foedus.cli import main
from foedus.core.clock import SystemClock

START_OF_2020 = 1_577_836_800


def set_clock_back():
    """Let this process and its children, which share ``CLOCK_OFFSET``, begin at the start of 2020."""
    offset = float(os.environ.setdefault("CLOCK_OFFSET", str(time.time() - START_OF_2020)))
    SystemClock.now = lambda self: time.time() - offset


if __name__ == "__main__":
    set_clock_back()
    main()
