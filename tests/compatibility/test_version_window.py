"""A server refuses a site that is two minor versions newer, so the site must know which version to announce."""

from foedus import __version__
from foedus.client_sdk.connection.compat import find_accepted_version
from foedus.errors import VersionMismatch
from foedus.server.services.session import is_compatible
from release import V0_1, V0_2, each_release


@each_release
def test_site_announces_a_version_that_a_released_server_accepts(release):
    server = V0_1.name if release is V0_2 else release.name
    refusal = VersionMismatch(f"this server runs foedus {server} and the site {__version__}, which it does not support")
    assert is_compatible(server, find_accepted_version(refusal))
