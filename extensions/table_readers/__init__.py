"""Read tables as people save them, and load those that a site has registered.

Errors follow one rule: the message may be sent to the server and names no row, value, count or path. The hint names
them, and stays at the site. Reading a file needs the extra ``foedus[tables]``.
"""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .commands import data
    from .reader import list_columns
    from .registration import describe_file, read_entry, read_simulated
    from .table import Table
else:
    __getattr__ = export_lazily(__name__)
