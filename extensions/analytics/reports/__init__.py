"""Show the results of statistical analyses in a terminal, or as a folder with a report, tables and figures."""

from .folder import check_report_folder, write_report
from .text import format_results

__all__ = ["check_report_folder", "format_results", "write_report"]
