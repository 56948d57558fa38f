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
        self.servers, self.processes = {}, []  # one for each version of foedus
        self.lock, self.module = threading.Lock(), None

    def start(self, version=None):
        """Start a fork server for the foedus in the folder ``version``, or for the current one."""
        libraries = [library for library in fork_server.PRELOADED if library in sys.modules]
        environment = self.environment
        if version is not None:
            libraries, environment = ["foedus"], environment | {"PYTHONPATH": version}
        ours, theirs = fork_server.connect()
        with theirs:
            # With "--", this is not itself a command line that can be forked.
            command = [sys.executable, "--", fork_server.__file__, str(theirs.fileno()), *libraries]
            process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()])
        Service.running.add(process.pid)
        self.processes.append(process)
        self.servers[version] = fork_server.ForkServer(ours)
        assert ours.recv(20) == b"ready", "the fork server did not start; try --no-fork"

    def fork_exec(self, *arguments):
        if not fork_server.can_fork(arguments):
            return self.real_fork_exec(*arguments)
        version = fork_server.find_other_version(arguments)
        with self.lock:
            if version not in self.servers:
                self.start(version)
        return self.servers[version].fork_exec(*arguments)

    def pytest_collection_finish(self, session):
        self.environment = dict(os.environ)
        # Many modules bring many imports, which would stall the first test's event loop.
        if len({item.path for item in session.items}) > 1 and not session.config.option.collectonly:
            self.start()

    def restore_settings(self):
        """Undo what earlier tests or their libraries left in the environment, which would prevent all forking."""
        for key in {*os.environ, *self.environment}:
            if not key.startswith(fork_server.READ_AT_START):
                continue
            if key in self.environment:
                os.environ[key] = self.environment[key]
            else:
                del os.environ[key]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        if item.path != self.module:
            self.module = item.path
            self.restore_settings()
        with pytest.MonkeyPatch.context() as patch:
            if not item.get_closest_marker("no_fork"):
                patch.setattr(subprocess, "_fork_exec", self.fork_exec)
                patch.setattr(subprocess, "_USE_POSIX_SPAWN", False)
            return (yield)

    def pytest_unconfigure(self):
        for server in self.servers.values():
            server.connection.close()
        for process in self.processes:
            process.kill()
            process.wait()
