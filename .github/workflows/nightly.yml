# The parts of `make test-all`, each as a job of its own.  To repeat one, run `make PART` on your own machine.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        part:
          - test-slow
          - test-slow-airflow
          - test-search
          - test-engines
          - test-airflow-celery
          - test-deploy
          - test-machines
          - test-model
          - test-bench
          - mutants
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests of upgrades take earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # test-engines runs programs from build/engines as the user postgres, who must be able to enter the home directory.
      - run: chmod o+x "$HOME"
      # Containers, network namespaces and small disks need root.  The runner has conda, for the programs from conda-forge.
      # sudo would drop CI, without which a test whose program is missing is skipped.
      - run: sudo env "PATH=$PATH" CI=true make ${{ matrix.part }}
