name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0" # runs everything
  workflow_dispatch: # so does this

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    # This image has the sudo, conda, npm, Chromium and Firefox that .ci/run uses.
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ contains(fromJSON('["push", "pull_request"]'), github.event_name) && 45 || 360 }}
    env:
      PIP_NO_CACHE_DIR: "1"
      # Set this repository variable to PyTorch's CPU index, without which the emulated GPU tests cannot run.
      PIP_EXTRA_INDEX_URL: ${{ vars.TORCH_INDEX_URL }}
      REQUIRE_RELEASES: "1" # a test fails, instead of being skipped, if the history lacks its release
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests run earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Require PyTorch's CPU index
        run: ': "${PIP_EXTRA_INDEX_URL:?set the repository variable TORCH_INDEX_URL to the CPU index of PyTorch}"'
      - name: Make room for the virtual environments
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Remove nginx and Helm, so that .ci/run installs them with the stream module and in version 4
        run: sudo rm -f /usr/sbin/nginx /usr/local/bin/helm
      - name: Allow the user namespaces in which tests fill disks and slow down links
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
        env:
          BASE: ${{ github.event.pull_request.base.sha }}
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: make test-all SEED=${{ github.run_number }}
      # A run samples the slow tests, so it may not have reached one that needs these.
      - name: Require every earlier release in the history
        run: PYTHONPATH=tests/support .venv/bin/python -c 'import release; [one.export() for one in release.RELEASES.values()]'
      - name: Require g++ and the CPU build of PyTorch, without which the emulated GPU tests are skipped
        run: |
          g++ --version
          .venv/bin/python -c 'import torch; assert not (torch.version.cuda or torch.version.hip), torch.__version__'
