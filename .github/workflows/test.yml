name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: test-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: make test (${{ matrix.runner }})
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: make test

  # Pushes and pull requests run the system tier. The weekly and manual runs add the slow tier in shards, and all
  # regular virtual machine scenarios.
  system:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch')
          && '["test-system", "vm", "test-slow SHARD=1/4", "test-slow SHARD=2/4", "test-slow SHARD=3/4", "test-slow SHARD=4/4"]'
          || '["test-system"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The virtual machines use Debian's User-Mode Linux kernel, and the tests create namespaces and mounts.
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 4g
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
          # The slow tier builds the commit in tests/previous-release.txt. A depth of 0 fetches the whole history.
          fetch-depth: ${{ startsWith(matrix.target, 'test-slow') && '0' || '1' }}
      - name: Let git read the checkout, which belongs to another user than the container's
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      # It installs the S3 servers.
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          init-shell: none
      - if: startsWith(matrix.target, 'test-slow')
        uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: 26
      - run: make ${{ matrix.target }}
      - name: Upload the consoles and journals of failed virtual machines
        if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: vm-logs-${{ strategy.job-index }}
          path: target/vm/kept
          if-no-files-found: ignore

  # The last three jobs notice changes outside the repository.
  findings:
    name: make findings
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          init-shell: none
      - run: apt-get update && apt-get install --yes python3-pip mosquitto-clients lighttpd lighttpd-mod-webdav iptables nftables
      - run: make findings | tee "$GITHUB_STEP_SUMMARY"
        shell: bash

  advisories:
    name: Check the dependencies for advisories
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - run: tools/install.sh deny && cargo fetch --locked && tools/advisories.sh --require

  newest-server:
    name: make test with the newest nats-server release
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          persist-credentials: false
      - name: Install the toolchain of rust-toolchain.toml
        run: rustup toolchain install
      - name: Download the release with the highest version
        run: |
          tag=$(gh release list --repo nats-io/nats-server --exclude-pre-releases --json tagName --jq '.[].tagName' | sort -V | tail -n 1)
          mkdir -p .tools
          gh release download "$tag" --repo nats-io/nats-server --pattern "nats-server-$tag-linux-amd64.tar.gz" --output - |
            tar -xzO "nats-server-$tag-linux-amd64/nats-server" >".tools/nats-server-${tag#v}"
          chmod +x ".tools/nats-server-${tag#v}"
          echo "FOREST_TEST_NEWEST_NATS=${tag#v}" >>"$GITHUB_ENV"
        env:
          GH_TOKEN: ${{ github.token }}
      - run: make test
