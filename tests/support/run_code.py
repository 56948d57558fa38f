"""Like ``python -c``, as a script that the fork server may start."""

import sys

exec(sys.argv[1])  # noqa: S102
