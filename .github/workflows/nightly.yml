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

  benchmark:
    name: Compare the speed with that of a week ago
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Build the baseline
        run: |
          git worktree add ../baseline "$(git rev-list -1 --before=1.week HEAD)"
          cd ../baseline
          cargo xtask bench --transfer-only --rounds 1 --seconds 1
      - run: cargo xtask bench --baseline ../baseline/target/benchmark
