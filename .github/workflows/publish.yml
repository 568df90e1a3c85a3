# Publishes the images, the chart and the client crate of a release. See docs/internals/releasing.md.
name: Publish

on:
  release:
    types: [published]

permissions:
  contents: read

jobs:
  registry:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      REGISTRY: ${{ vars.REGISTRY }}
      USERNAME: ${{ vars.REGISTRY_USERNAME }}
      PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
    steps:
      # These are the artifacts that were tested. Nothing is built again.
      - run: gh release download "$GITHUB_REF_NAME" && sha256sum --check --strict SHA256SUMS
      - name: Sign in to the registry
        run: |
          skopeo login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<< "$PASSWORD"
          helm registry login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<< "$PASSWORD"
      - name: Push the images, and a chart that refers to them
        run: |
          version="${GITHUB_REF_NAME#v}"
          for image in pacsvault pacsvault-backup; do
            skopeo copy "docker-archive:$image-image-$version.tar" "docker://$REGISTRY/$image:$version"
          done
          tar -xzf "pacsvault-$version.tgz"
          sed -i "s|localhost/pacsvault|$REGISTRY/pacsvault|" pacsvault/values.yaml
          helm package pacsvault --destination chart
          helm push "chart/pacsvault-$version.tgz" "oci://$REGISTRY/charts"

  crates:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo publish --locked --package pacsvault-api --package pacsvault-sdk
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
