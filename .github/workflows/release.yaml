name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: deploy/publish check

  gate:
    needs: tag
    uses: ./.github/workflows/gate.yaml

  release:
    needs: gate
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    permissions:
      contents: write
      packages: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: release
          create-args: kubernetes-helm syft
      - run: sudo apt-get update && sudo apt-get install -y gcc-aarch64-linux-gnu nghttp2-client
      - run: rustup toolchain install 1.100 --component llvm-tools --target aarch64-unknown-linux-gnu && rustup default 1.100
      - run: deploy/publish build
        shell: bash -el {0}
      - uses: actions/attest-build-provenance@e8998f949152b193b063cb0ec769d69d929409be # v2.4.0
        id: provenance
        with:
          subject-path: target/release-files/*
      - run: deploy/publish upload
        env:
          PROVENANCE: ${{ steps.provenance.outputs.bundle-path }}
          GH_TOKEN: ${{ github.token }}
