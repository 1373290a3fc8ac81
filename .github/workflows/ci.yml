name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

# A new push cancels the run for the previous one, but never the weekly run.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  readme:
    name: The README's commands
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
        shell: bash
      - uses: Swatinem/rust-cache@v2
      - run: .ci/readme
        shell: bash
      - run: cargo build --locked -p grapevine-c

  stages:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: [rust, system, bindings, variants]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The scripts install Debian's packages, and create network namespaces. A test that lacks IPv6
    # would be skipped, which fails the run.
    container:
      image: rust:bookworm
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - uses: mamba-org/setup-micromamba@v3
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.stage }}
      - run: .ci/run ${{ matrix.stage }}

  fuzz:
    name: The fuzz targets compile
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - uses: Swatinem/rust-cache@v2
        with:
          workspaces: lab/fuzz
      - run: cargo check --locked --manifest-path lab/fuzz/Cargo.toml

  weekly:
    name: ${{ matrix.script }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        script:
          - .ci/c-growth
          - .ci/compile --all
          - .ci/explore advisories
          - .ci/explore scenarios
          - .ci/laptop
          - .ci/oldest-dependencies
          - .ci/packages
          - .ci/restricted
          - .ci/run macos
          - .ci/seed-recipes
          - .ci/systems
          - cargo test --locked --release -p grapevine-lab --bin papers
          # Users may build a clone with a later Rust.
          - rustup default stable && .ci/readme
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:bookworm
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - uses: mamba-org/setup-micromamba@v3
      - uses: Swatinem/rust-cache@v2
        with:
          key: weekly-${{ strategy.job-index }}
      - run: ${{ matrix.script }}
