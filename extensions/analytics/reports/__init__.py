"""Show the results of statistical analyses in a terminal, or as a folder with a report, tables and figures."""

from .folder import check_report_folder as check_report_folder
from .folder import write_report as write_report
from .text import format_results as format_results
