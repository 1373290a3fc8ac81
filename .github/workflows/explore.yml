# Looks for new bugs with fresh seeds. A failure here is a lead to follow rather than a verdict on
# the commit, so it is kept apart from CI and from releases. See docs/internals/CHECKS.md.
name: Explore

on:
  schedule:
    - cron: "0 3 * * 3"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  explore:
    name: ${{ matrix.kind }}
    strategy:
      fail-fast: false
      matrix:
        kind: [seeds, shifts]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.kind }}
      # A failing step would put a red mark on the commit, so a finding is a warning instead.
      - run: .ci/explore ${{ matrix.kind }} || echo "::warning::The run has found something; see its log"
