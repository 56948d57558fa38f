"""Homomorphic encryption of updates, with which the server never sees the trained model.

See docs/extensions/homomorphic-design.md.
"""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .encoding import MAX_SITES
    from .files import count_model_bytes, count_upload_bytes, read_encrypted_header
    from .key_holder import decrypt_model
    from .server.mode import EncryptedRounds
    from .site.mode import HomomorphicProtection
    from .site.preview import EncryptedPreview
    from .submitter import create_run_key, require_run_key, share_run_key, write_decrypted
else:
    __getattr__ = export_lazily(__name__)
