name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: make test (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make test
      - name: Checks that depend on the interpreter's internals
        run: >-
          .venv/bin/python -m pytest -q -n 3
          tests/integration/test_discarded_work.py
          tests/integration/test_plain_functions.py
          tests/integration/test_unfinished_work.py

  all:
    name: All tests
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # .ci/run installs Debian packages, and needs root to create mount and network namespaces.
    container:
      image: python:3.11-bookworm
      # The tests kill many processes, and --init reaps their orphans.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Let root use a checkout that belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
