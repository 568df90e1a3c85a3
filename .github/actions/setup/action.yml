name: Set up the build machine
description: Adds to the Rust container image the tools that `cargo xtask` does not install itself.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        apt-get update
        apt-get install --yes --no-install-recommends dpkg-dev e2fsprogs iproute2 procps python3-venv systemd
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
