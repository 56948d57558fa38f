"""Read tables as people save them, and load those that a site has registered.

Errors follow one rule: the message may be sent to the server and names no row, value, count or path. The hint names
them, and stays at the site. All modules but ``options`` and ``registered`` need the extra ``foedus[tables]``.
"""
