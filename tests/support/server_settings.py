"""Edit the ``server.toml`` that ``foedus server init`` has written."""

from foedus.server.config import ServerHome
from foedus.server.hosting.config_file import format_config


def configure_server(folder, **values):
    home = ServerHome(folder)
    home.config.write_text(format_config(home, values))
