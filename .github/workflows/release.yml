# Builds and tests the artifacts. For a tag, also creates a draft release. See docs/internals/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The binaries need the C library of the system that builds them, or a newer one.
      image: rust:1.100-bookworm
      # The tests start systemd and Docker in their own namespaces.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: cargo xtask dist --test
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist/
          if-no-files-found: error
          compression-level: 0

  draft:
    if: github.ref_type == 'tag'
    needs: [ci, dist]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    # Only this job can write to the repository, and it runs no code from the build.
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
      - run: sha256sum --check --strict SHA256SUMS
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --title "pacsvault ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md." ./*
