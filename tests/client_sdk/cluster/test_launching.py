"""The launcher that the cluster tests share."""

import os
import signal
import threading
import time

import pytest
from cluster_launching import launch

pytestmark = pytest.mark.slow


def test_an_interrupted_launch_does_not_answer_the_next():
    def interrupt(*_):
        raise TimeoutError

    assert launch(abs, 1, -2) == [2]
    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGUSR1)).start()
        with pytest.raises(TimeoutError):
            launch(time.sleep, 1, 30)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert launch(abs, 1, -3) == [3]
