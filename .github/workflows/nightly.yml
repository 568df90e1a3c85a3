# Runs the checks and tests that take too long for every change, or whose result can change without a commit.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    name: cargo xtask ${{ matrix.task }} --full
    strategy:
      fail-fast: false
      matrix:
        task: [check, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # The tests mount file systems, attach loop devices and create network namespaces.
      options: --privileged --init --shm-size 2g
      volumes:
        - /dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          # The rolling upgrade test builds an earlier commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: cargo xtask ${{ matrix.task }} --full
