# Runs `.ci/run` on each change, and all tests once a week.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    # Each run ends at its own, shorter deadline, and then names what hung.
    timeout-minutes: 360
    container:
      # The tests install Debian's packages and boot Debian's kernels.
      image: rust:1-bookworm
      # Labs create namespaces and cgroups, and load BPF programs. `--init` reaps their daemons.
      options: --privileged --cgroupns=host --init
      volumes:
        # The runner's kernel loads modules on demand, and overlayfs cannot be stacked on itself.
        - /lib/modules:/lib/modules:ro
        - /mnt/labs:/var/lib/mesh-lab
        - /mnt/tmp:/tmp
    env:
      MESH_CACHE: /var/cache/mesh
    steps:
      - uses: actions/checkout@v4
        with:
          # Releases are built from history.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare the container
        id: prepare
        run: |
          # The clone belongs to the runner's user, and Docker made the volume for root alone.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          chmod 1777 /tmp
          echo "week=$(date +%G-%V)" >> "$GITHUB_OUTPUT"
      - uses: actions/cache@v4
        with:
          path: ${{ env.MESH_CACHE }}
          # An entry is never overwritten. So each week's first run of each kind takes the newest
          # entry, and saves a new one.
          key: mesh-${{ hashFiles('Cargo.toml', 'Cargo.lock') }}-${{ steps.prepare.outputs.week }}-${{ github.event_name }}
          restore-keys: mesh-
      - name: The standard run
        if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
      - name: All tests
        if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: cargo xtask test --all
        env:
          CARGO_INCREMENTAL: "0"
