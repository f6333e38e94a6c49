name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # An advisory appears without any change of the code, so this is not a part of `.ci/long`.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: micromamba create -qy -p "$RUNNER_TEMP/deny" -c conda-forge cargo-deny
      - run: '"$RUNNER_TEMP/deny/bin/cargo-deny" --locked check advisories'

  long:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      # Docker's storage does not work on the container's own overlay file system.
      volumes: ["/var/lib/docker"]
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        parts:
          - spec seeds seeds-shards mutants
          - seeds-mqtt seeds-ledger seeds-sites seeds-archive properties
          - power releases costs attacks crowds
          - watches comparison sites shards workers api
          - network gray upgrade boot floating
          - clients devices perfetto
          - archive
          - audit release containers
          - fuzz
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      # In a container, the checkout belongs to another user, and Git would refuse to read it.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@98c8021b550208e191a6a3145459bfc9fb29c4c0 # v2.8.0
        with:
          key: ${{ matrix.parts }}
      - run: .ci/long ${{ matrix.parts }}
