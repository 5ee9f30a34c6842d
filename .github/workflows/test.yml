# The README's two commands, as an ordinary user on a hosted runner. The tests that need root or virtual
# machines are skipped here, and `.ci/run` runs them. Check a change to this file with actionlint.
name: test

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
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        target: [test, demo]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The compatibility tests check out earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }}
