# Builds every package, runs a first program from each, and on Linux, the test suites too. Only a
# pushed version tag publishes them.
# docs/internals/RELEASING.md describes the accounts and settings that publishing needs.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]
  schedule:
    - cron: "0 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

# A trial run cancels the previous one. A release must never stop halfway.
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.ref_type != 'tag' }}

env:
  REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}

jobs:
  binaries:
    name: Build for ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-24.04, target: x86_64-unknown-linux-gnu }
          - { os: ubuntu-24.04, target: x86_64-unknown-linux-musl }
          - { os: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu }
          - { os: ubuntu-24.04-arm, target: aarch64-unknown-linux-musl }
          - { os: macos-15-intel, target: x86_64-apple-darwin }
          - { os: macos-15, target: aarch64-apple-darwin }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust --target ${{ matrix.target }}
      # What we publish is built from the sources alone.
      - uses: Swatinem/rust-cache@v2
        if: github.ref_type != 'tag'
        with:
          key: ${{ matrix.target }}
      - uses: actions/setup-python@v7
        with:
          # The last version is the default.
          python-version: |
            3.14t
            3.13
      - run: pip install -r packaging/requirements.txt
      - run: packaging/prepare "$REPOSITORY_URL" "$GITHUB_REF_NAME"
      - run: packaging/build wheel ${{ matrix.target }}
      # Free-threaded Python can't load the stable ABI's wheel. Alpine doesn't package it.
      - run: packaging/build wheel ${{ matrix.target }} --interpreter python3.14t
        if: ${{ !endsWith(matrix.target, 'musl') }}
      # The musl CLI is static, so it also runs on glibc systems.
      - run: packaging/build cli ${{ matrix.target }}
        if: ${{ !endsWith(matrix.target, 'gnu') }}
      - uses: actions/upload-artifact@v7
        with:
          name: binaries-${{ matrix.target }}
          path: target/dist

  packages:
    name: Build the other packages
    needs: binaries
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - uses: actions/setup-python@v7
        with: { python-version: "3.13" }
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: actions/download-artifact@v8
        with: { pattern: binaries-*, merge-multiple: true, path: target/dist }
      - run: pip install -r packaging/requirements.txt
      - run: packaging/prepare "$REPOSITORY_URL" "$GITHUB_REF_NAME"
      - run: packaging/build sources
      - run: packaging/build npm
      - run: packaging/build library
      - run: packaging/try library deb
      - uses: actions/upload-artifact@v7
        with: { name: packages, path: target/dist }

  try:
    name: Install on ${{ matrix.os }}
    needs: packages
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - uses: actions/setup-python@v7
        with:
          python-version: |
            3.14t
            3.13
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: actions/download-artifact@v8
        with: { name: packages, path: target/dist }
      - run: packaging/try cli wheel npm sdist crates
      - run: PYTHON=python3.14t packaging/try wheel
      - run: DIST=$PWD/target/dist .ci/python-free-threaded
        if: runner.os == 'Linux'
      - name: Install on Alpine
        if: runner.os == 'Linux'
        run: >-
          docker run --init --volume "$PWD:/source:ro" rust:alpine sh -c
          'apk add bash musl-dev npm python3 && /source/.ci/install-rust &&
          /source/packaging/try cli wheel npm crates'

  test:
    name: Run the test suites on ${{ matrix.os }}
    needs: packages
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    # The script installs Debian's packages, and creates network namespaces.
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: actions/download-artifact@v8
        with: { name: packages, path: target/dist }
      - run: packaging/test

  image:
    name: Build the image for ${{ matrix.arch }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-24.04, arch: amd64 }
          - { os: ubuntu-24.04-arm, arch: arm64 }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: >-
          docker buildx build --load --file packaging/container/Dockerfile --tag grapevine
          --label "org.opencontainers.image.source=$REPOSITORY_URL" .
      - run: packaging/try image
      - run: docker save --output image.tar grapevine
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ matrix.arch }}
          path: image.tar

  book:
    name: Build the book
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/book
      - uses: actions/upload-pages-artifact@v5
        # The default of one day would be too short to retry the job that publishes it.
        with: { path: target/book, retention-days: 30 }

  # The remaining jobs all depend on this one, so they are skipped along with it. Each registry has
  # its own job, which lets you retry a failed upload without repeating the others.
  github:
    name: Publish the release page
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [try, test, image, book]
    runs-on: ubuntu-24.04
    environment: release
    permissions: { contents: write }
    steps:
      - name: Refuse a tag that anyone with write access could have pushed
        if: github.actor != github.repository_owner && !github.ref_protected
        run: echo "add the ruleset for tags that RELEASING.md describes" && exit 1
      - uses: actions/download-artifact@v8
        with: { name: packages }
      - run: sha256sum -- * > SHA256SUMS
      - run: >-
          gh release create "$GITHUB_REF_NAME" ./* --repo "$GITHUB_REPOSITORY" --verify-tag
          --notes "See $REPOSITORY_URL/blob/$GITHUB_REF_NAME/docs/reference/CHANGELOG.md"
        env:
          GH_TOKEN: ${{ github.token }}

  crates:
    name: Publish to crates.io
    needs: github
    runs-on: ubuntu-24.04
    environment: release
    steps:
      - uses: actions/checkout@v7
      - run: .ci/install-rust
      - run: packaging/prepare "$REPOSITORY_URL" "$GITHUB_REF_NAME"
      # The `try` job has verified the crates, and build scripts shouldn't see the token.
      - run: >-
          cargo publish --locked --allow-dirty --no-verify
          --package=grapevine-{cipher,cluster,service,embed,cli}
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  pypi:
    name: Publish to PyPI
    needs: github
    runs-on: ubuntu-24.04
    environment: release
    permissions: { id-token: write }
    steps:
      - uses: actions/download-artifact@v8
        with: { name: packages }
      - run: mkdir dist && mv grapevine_cluster-* dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  npm:
    name: Publish to npm
    needs: github
    runs-on: ubuntu-24.04
    environment: release
    permissions: { id-token: write }
    steps:
      - uses: actions/setup-node@v7
        with: { node-version: 26 }
      - uses: actions/download-artifact@v8
        with: { name: packages }
      - run: npm publish ./*.tgz

  ghcr:
    name: Publish the image
    needs: github
    runs-on: ubuntu-24.04
    environment: release
    permissions: { packages: write }
    steps:
      - uses: actions/download-artifact@v8
        with: { pattern: image-* }
      - run: docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          tag=$image:${GITHUB_REF_NAME#v}
          for arch in amd64 arm64; do
            docker load --input "image-$arch/image.tar"
            docker tag grapevine "$tag-$arch"
            docker push "$tag-$arch"
          done
          docker buildx imagetools create --tag "$tag" --tag "$image:latest" "$tag"-{amd64,arm64}

  pages:
    name: Publish the book
    needs: github
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions: { pages: write, id-token: write }
    steps:
      - uses: actions/deploy-pages@v5
