"""The modes ``groups``, ``sketch`` and ``shares``, which are frozen: they keep working, but get no new features.

They extend the masking protocol, and the subfolders here mirror those of ``privacy.secagg``. The masking code calls
them from ``planning`` and from three modules of ``client``: ``join``, ``policy`` and ``state_machine``. Their use and
limits are in docs/extensions/frozen-modes.md.

``groups`` runs one masking session per group (``parameters.groups``). ``sketch`` has these steps:

1. Each site uploads its masked update x.
2. A random matrix J is derived from all uploads, which can no longer change (``sharing.sketches``).
3. Each site secret-shares its sketch Jx among all sites (``protocol.dealing``).
4. The holders return masked shares of all inner products, and the server decodes the Gram matrix (``sharing.gram``).
5. The rule selects sites. The server unmasks their sum and treats the others as dropouts.
6. The server checks that J times the sum equals the sum of the selected sketches.

``shares`` masks nothing. It runs steps 3 and 4 on the whole updates with a norm proof (``sharing.norm_proof``), and the
holders then return shares of one weighted sum. ``protocol.share_messages`` has the messages of both modes.

T, D, E and K are defined in ``parameters.share_thresholds``.
"""
