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
          - power releases costs
          - watches comparison sites shards api
          - network upgrade boot floating
          - clients devices
          - audit release containers
          - fuzz
    steps:
      - uses: actions/checkout@v4
        with:
          # The part `releases` builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/long ${{ matrix.parts }}
