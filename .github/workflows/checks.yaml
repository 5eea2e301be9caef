# No host has run this workflow yet. It has only been checked with actionlint, in the stage `release`.
# Each job calls a command that also works on your own machine.
name: Checks

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test

  macos:
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python3 -m tests.readme_job

  # Each change gets the fixed set. The weekly run, and one that is started by hand, have every stage.
  stages:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: debian:12
      options: --privileged --init # The stages create network namespaces and containers.
    steps:
      # Without Git, the checkout would lack the history, from which the tests take earlier releases.
      - run: apt-get update && apt-get install -y git ca-certificates curl bzip2
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: git config --system --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
      # Debian 12's Python, GCC and Maven are too old, and the builds of actions/setup-python need a newer C library.
      - run: |
          python=$(cat .python-version)
          micromamba create --yes --prefix /opt/tools --override-channels -c conda-forge "python=$python" gcc=16 maven
          ln -s "/opt/tools/bin/python$python" /opt/tools/bin/gcc /opt/tools/bin/mvn /usr/local/bin/
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false # The repository has no Go module.
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: .ci/run --all --keep-going
