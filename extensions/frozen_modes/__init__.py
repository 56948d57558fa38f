"""The modes ``groups``, ``sketch`` and ``shares``, which are frozen: they keep working, but get no new features.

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

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .client.policy import require_frozen_session
    from .client.share_files import get_attachment_name, list_expected_shares, list_needed_files
    from .client.share_phases import get_sharing_handlers
    from .client.share_update import share_update
    from .client.sketching import share_sketch
    from .parameters.groups import (
        colluders_in_group,
        count_surviving_groups,
        derive_group_sessions,
        find_group_session,
        min_groups,
    )
    from .parameters.sketch import choose_sketch_scale
    from .planning.session import choose_frozen_parameters
    from .planning.validation import count_selected, find_frozen_conflicts, validate_frozen_model
    from .protocol.share_messages import max_session_message_bytes
    from .protocol.share_sizes import (
        GROUPED_RULES,
        UNEQUAL_RULES,
        choose_shares_scale,
        estimate_share_traffic,
        is_out_of_band,
    )
    from .server.groups import GroupServer, create_masking_server
    from .server.selection import select_sites
    from .server.share_files import DealInfo, ShareInfo
    from .server.share_phases import SharingServer
    from .server.share_verification import Candidates
    from .server.unmasking import check_norms, require_frozen_unmaskable, unmask_frozen
    from .server.uploads import SumSharesUpload, replay_upload, scan_deal_file
    from .sharing.sums import ColumnReader
    from .site.dry_run_files import DryRunFiles
    from .site.uploads import build_sum_shares_payload, upload_sum_shares
else:
    __getattr__ = export_lazily(__name__)
