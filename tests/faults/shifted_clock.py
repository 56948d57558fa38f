"""The ``foedus`` command with its wall clock ahead by the seconds in a file: ``python shifted_clock.py FILE ...``."""

import sys
import time
from functools import partial
from pathlib import Path

from foedus.cli import main
from foedus.server import app

if __name__ == "__main__":
    offset, real_time = Path(sys.argv.pop(1)), time.time
    time.time = lambda: real_time() + float(offset.read_text())
    app.AccessControl = partial(app.AccessControl, now=time.time)  # its default is bound on import
    main()
