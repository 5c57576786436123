# For a tag such as v0.10.0: both packages, the image and the chart, with their checksums. CONTRIBUTING.md lists the settings.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
      packages: write
    container:
      # A program that is linked on Debian 12 runs with the glibc of RHEL 9 and Ubuntu 22.04.
      image: rust:bookworm
      # For buildah.
      options: --privileged
    env:
      IMAGE: ${{ vars.IMAGE }}
    steps:
      - uses: actions/checkout@v4
      - name: Install Rust and buildah
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
          .ci/install-packages image
          # The checkout belongs to another user, and `sealblk --version` shows its commit.
          git config --global --add safe.directory "$PWD"
      - name: Log in to the registry
        env:
          REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
          STORAGE_DRIVER: vfs
        run: |
          : "${IMAGE:?set the variable IMAGE of the repository to REGISTRY/sealblk}"
          printf %s "$REGISTRY_PASSWORD" | buildah login --username "$REGISTRY_USER" --password-stdin "${IMAGE%%/*}"
      - run: make release TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/release-files
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release-files
      - run: sha256sum --check SHA256SUMS
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          NOTES: See the [changelog](${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/CHANGELOG.md).
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "sealblk ${GITHUB_REF_NAME#v}" --notes "$NOTES" ./*
