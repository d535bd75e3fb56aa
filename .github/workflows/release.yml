name: Release

# Pushing a tag publishes a release. A manual run builds and tests the same files, and publishes nothing.
on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

# The source does not name its repository, so a fork or a renamed repository publishes without an edit.
env:
  REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
  # The binaries link to the documentation there.
  FOREST_REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}

# No job restores a cache, so that nothing from another run can end up in a release.
jobs:
  advisories:
    name: Check the dependencies for advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - run: tools/install.sh deny && cargo fetch --locked && tools/advisories.sh --require

  build:
    name: Build ${{ matrix.target }}
    strategy:
      matrix:
        include:
          - { target: x86_64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { target: aarch64-unknown-linux-musl, runner: ubuntu-24.04 }
          - { target: x86_64-apple-darwin, runner: macos-15 }
          - { target: aarch64-apple-darwin, runner: macos-15 }
          - { target: aarch64-linux-android, runner: ubuntu-24.04 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RELEASE_TARGET: ${{ matrix.target }}
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - name: Check the tag against Cargo.toml and the changelog
        if: github.event_name == 'push'
        run: tools/release-notes.sh "$GITHUB_REF_NAME" "$REPOSITORY_URL"
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install && rustup target add "$RELEASE_TARGET"
      - run: tools/dist-build.sh "$RELEASE_TARGET"
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: binaries-${{ matrix.target }}
          # The artifact keeps the part of each path that starts at the wildcard.
          path: |
            target/*/dist/morpheus
            target/*/dist/forest-agent
          if-no-files-found: error

  package:
    name: Build the archives and packages
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    # Ubuntu's lintian applies Ubuntu's rules instead of Debian's.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup toolchain install
          apt-get update
          apt-get install -y --no-install-recommends lintian
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          pattern: binaries-*
          merge-multiple: true
          path: target
      - name: Package every target that was built
        run: basename --multiple target/* | xargs tools/dist.sh
        env:
          DIST_EMAIL: ${{ github.repository_owner }}@users.noreply.github.com
          DIST_HOMEPAGE: ${{ env.REPOSITORY_URL }}
          DIST_URL: ${{ github.event_name == 'push' && format('{0}/releases/download/{1}', env.REPOSITORY_URL, github.ref_name) || '' }}
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: dist
          path: dist
          if-no-files-found: error

  install:
    name: Install on ${{ matrix.runner }}
    needs: package
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: dist
          path: dist
      - name: Install the archive
        run: |
          sh dist/install.sh --prefix installed
          installed/bin/morpheus --version | grep "${GITHUB_SHA:0:10}"
          test -x installed/lib/morpheus/forest-agent-aarch64
          test -x installed/lib/morpheus/forest-agent-x86_64
      - name: Install the Debian packages and plant a forest
        if: runner.os == 'Linux'
        run: |
          sudo apt-get update
          sudo sh dist/install.sh
          morpheus plant local medium --name grove --yes
          morpheus status grove
          morpheus teardown grove --yes

  publish:
    name: Attest and publish
    if: github.event_name == 'push'
    needs: [advisories, install]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: dist
          path: dist
      # In a private repository, this action fails without GitHub Enterprise Cloud.
      - uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a # v3.0.0
        if: ${{ !github.event.repository.private }}
        with:
          subject-path: dist/*
      - name: Create the release
        run: |
          tools/release-notes.sh "$GITHUB_REF_NAME" "$REPOSITORY_URL" >notes.md
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "$GITHUB_REF_NAME" --notes-file notes.md \
            --prerelease="$IS_PRERELEASE"
        env:
          GH_TOKEN: ${{ github.token }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
