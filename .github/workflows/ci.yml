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

jobs:
  readme:
    name: The README's commands
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v5
      - run: .ci/readme
        shell: bash

  scripts:
    name: ${{ matrix.script }}
    strategy:
      fail-fast: false
      matrix:
        # The long ones run once a week, and on request.
        script: ${{ fromJSON(contains('schedule workflow_dispatch', github.event_name) && '[".ci/run", ".ci/compile --all", ".ci/restricted", ".ci/systems", "packaging/release"]' || '[".ci/run"]') }}
    runs-on: ubuntu-latest
    # The scripts install Debian's packages, and create network namespaces.
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: ${{ matrix.script }}
