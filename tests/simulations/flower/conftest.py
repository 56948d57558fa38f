import os

# On Linux too, this keeps Ray on loopback. Ray reads it on import, which is before any fixture runs.
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
