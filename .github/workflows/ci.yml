name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *" # the newest packages, every night

permissions:
  contents: read

concurrency:
  # The nightly run also uses the ref of main, and a push must not cancel it.
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  PIP_DISABLE_PIP_VERSION_CHECK: "1"

# Actions follow their major version tags.
jobs:
  check:
    name: lint, types, imports
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make check
      - name: require a changelog fragment
        if: github.event_name == 'pull_request'
        run: .venv/bin/towncrier check --compare-with "origin/${{ github.base_ref }}"

  test:
    name: tests without servers
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # Separate steps, so that each target has only the packages that it installs.
      - run: make demo
      - run: make test
      - run: make test-extended

  development:
    name: examples on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install ".[app,postgresql,rabbitmq,testing]" aiosqlite
      - run: python examples/quickstart.py
      - run: python -m examples.demo
      # The suite's own configuration and fixtures need Linux, so the file runs outside the clone.
      - run: cp tests/adapters/app/runtime/test_windows.py "${{ runner.temp }}"
      - run: python -m pytest test_windows.py
        working-directory: ${{ runner.temp }}

  minimum:
    name: tests with the oldest packages
    runs-on: ubuntu-24.04
    services:
      mariadb: # older SQLAlchemy versions report the drivers' autocommit mode differently
        image: mariadb:10.11
        env:
          MYSQL_ROOT_PASSWORD: test
          MYSQL_DATABASE: test
        ports: ["33069:3306"]
        options: >-
          --health-cmd "bash -c 'echo > /dev/tcp/127.0.0.1/3306'"
          --health-interval 2s --health-retries 60
    env:
      PRAGMATIC_DDD_SERVICES: mariadb
      PRAGMATIC_DDD_MARIADB_URL: mysql+pymysql://root:test@127.0.0.1:33069/test?charset=utf8mb4
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make setup
      - run: .venv/bin/nox --session minimum

  latest:
    name: tests with the newest packages
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make setup
      - run: .venv/bin/nox --session latest latest_sqlalchemy_2_0 latest_grpc

  services:
    name: tests with all servers
    runs-on: ubuntu-24.04
    container: python:3.14-bookworm
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - run: .ci/run

  test-all:
    name: slow tests, MySQL and RabbitMQ 4
    runs-on: ubuntu-24.04
    container: python:3.14-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - run: make test-all

  databases:
    name: ${{ matrix.postgresql }}, ${{ matrix.mysql }}
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        include:
          - { postgresql: "postgres:15", mysql: "mysql:8.0" }
          - { postgresql: "postgres:16", mysql: "mysql:8.4" }
          - { postgresql: "postgres:17", mysql: "mariadb:10.11" }
          - { postgresql: "postgres:18", mysql: "mariadb:11.8" }
    services:
      postgresql:
        image: ${{ matrix.postgresql }}
        env:
          POSTGRES_HOST_AUTH_METHOD: trust
        ports: ["54329:5432"]
        options: >-
          --health-cmd "pg_isready --username=postgres --host=127.0.0.1"
          --health-interval 2s --health-retries 30
      mysql:
        image: ${{ matrix.mysql }}
        env:
          MYSQL_ROOT_PASSWORD: test
          MYSQL_DATABASE: test
        ports: ["33069:3306"]
        options: >-
          --health-cmd "bash -c 'echo > /dev/tcp/127.0.0.1/3306'"
          --health-interval 2s --health-retries 60
    env:
      PRAGMATIC_DDD_SERVICES: postgresql,mariadb
      PRAGMATIC_DDD_MARIADB_URL: mysql+pymysql://root:test@127.0.0.1:33069/test?charset=utf8mb4
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test-extended PHASE=server

  wheel:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make dist # as in a release; the job "test" runs the rest of tests/wheel

  docs:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make docs
