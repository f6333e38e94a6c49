name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      # Docker's storage does not work on the container's own overlay file system.
      volumes: ["/var/lib/docker"]
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        parts:
          - spec seeds mutants
          - power releases costs attacks
          - watches comparison sites shards api
          - network upgrade boot floating
          - clients devices perfetto
          - archive
          - audit release containers
          - fuzz
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # In a container, the checkout belongs to another user, and Git would refuse to read it.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.parts }}
      - run: .ci/long ${{ matrix.parts }}
