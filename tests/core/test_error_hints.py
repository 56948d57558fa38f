"""An error's fix appears in its traceback."""

import copy
import traceback

from foedus.errors import ConfigError


def test_a_traceback_shows_the_current_hint_once():
    error = ConfigError("the cause", hint="a fix")
    error.add_note("a note")
    error.hint += ", or another"
    for one in (error, copy.deepcopy(error)):
        assert traceback.format_exception_only(one)[1:] == ["a note\n", "a fix, or another\n"]
        assert (str(one), one.hint) == ("the cause", "a fix, or another")
