# Builds the packages of a tag, and attaches them to a draft of its release.
name: Packages

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        architecture: [amd64, arm64]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # Programs that are built on a newer system would need a newer C library.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the package and the tarball
        run: |
          # The version names the commit, and the clone belongs to the runner's user.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          cargo xtask package --arch ${{ matrix.architecture }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: target/dist/mesh*
          if-no-files-found: error

  release:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum mesh* > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "" mesh* SHA256SUMS
