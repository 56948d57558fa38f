"""Pytest plugin that starts servers, sites, workers and commands from a fork server, which saves their imports.

A test of start-up, imports or memory needs new interpreters: mark it, or its module, ``no_fork``.
"""

import os
import subprocess
import sys
import threading

import fork_server
import pytest
from services import Service


def pytest_addoption(parser):
    parser.addoption("--no-fork", action="store_true", help="start every Python program in a new interpreter")


def pytest_configure(config):
    config.addinivalue_line("markers", "no_fork: start Python programs in new interpreters, not from the fork server")
    if sys.platform == "linux" and not config.getoption("no_fork"):
        config.pluginmanager.register(Forking())


class Forking:
    def __init__(self):
        self.real_fork_exec, self.environment = subprocess._fork_exec, dict(os.environ)
        self.process = self.server = None
        self.lock = threading.Lock()

    def start(self):
        libraries = [library for library in fork_server.PRELOADED if library in sys.modules]
        ours, theirs = fork_server.connect()
        with theirs:
            # With "--", this is not itself a command line that can be forked.
            command = [sys.executable, "--", fork_server.__file__, str(theirs.fileno()), *libraries]
            self.process = subprocess.Popen(
                command, env=self.environment, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()]
            )
        Service.running.add(self.process.pid)
        self.server = fork_server.ForkServer(ours)
        assert ours.recv(20) == b"ready", "the fork server did not start; try --no-fork"

    def fork_exec(self, *arguments):
        if not fork_server.can_fork(arguments):
            return self.real_fork_exec(*arguments)
        with self.lock:
            if self.server is None:
                self.start()
        return self.server.fork_exec(*arguments)

    def pytest_collection_finish(self, session):
        self.environment = dict(os.environ)
        # Many modules bring many imports, which would stall the first test's event loop.
        if len({item.path for item in session.items}) > 1 and not session.config.option.collectonly:
            self.start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        with pytest.MonkeyPatch.context() as patch:
            if not item.get_closest_marker("no_fork"):
                patch.setattr(subprocess, "_fork_exec", self.fork_exec)
                patch.setattr(subprocess, "_USE_POSIX_SPAWN", False)
            return (yield)

    def pytest_unconfigure(self):
        if self.server is not None:
            self.server.connection.close()
            self.process.kill()
            self.process.wait()
