"""The server of ``kill_sweep``: a ``faulty_server`` whose deadlines allow for machine load.

It also appends each query result to ``HOME.answers`` before recording it.
"""

import json
import sys
from pathlib import Path

from foedus.server.storage.queries import QueryRecords

sys.path.append(str(Path(__file__).parents[1] / "support"))

from faulty_server import serve
from load_clock import compensate_server_clock

real_answer = QueryRecords.answer


def answer(records, id, answers, verdicts):
    with open(f"{sys.argv[-1]}.answers", "a") as file:
        file.write(json.dumps(answers.to_json()) + "\n")
    return real_answer(records, id, answers, verdicts)


if __name__ == "__main__":
    QueryRecords.answer = answer
    compensate_server_clock()
    serve()
