# All steps are in .ci/run, so that they also run on your own machine and on other CI services.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

# A new push to a pull request cancels its previous run.  A run on main is not interrupted.
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    # .ci/run interrupts a step that hangs at minute 80, and needs a moment to print what has failed.
    timeout-minutes: 85
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests of upgrades take earlier releases from the history
          persist-credentials: false
      - name: Check out the scenarios of etcd/raft
        uses: actions/checkout@v4
        with:
          repository: etcd-io/raft
          ref: cdfbeed3149e6dd1c7881853d8ed5993ffcd6be2
          path: build/etcd-raft # git, lint and the tests of the docs ignore build/
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: .ci/run
        env:
          TEST_ETCD_RAFT: ${{ github.workspace }}/build/etcd-raft
