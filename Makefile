# Development commands. `make help` lists them, and tests/README.md describes the test tiers.

# Recipes and scripts run binaries from target/, so a target directory from the environment is overridden.
export CARGO_TARGET_DIR := $(CURDIR)/target

# Cargo chooses the features of dependencies from the selected packages, and adds those of the tests if an example or a
# test is among the targets. Every development build therefore selects the workspace and an example, and all of them
# share their compiled crates.
BUILD_DEV = cargo build --locked --workspace
TEST_OPTIONS = $(strip $(if $(REPEAT),--repeat $(REPEAT)) $(if $(BUSY_THREADS),--busy-threads $(BUSY_THREADS)) \
	$(if $(JOBS),--jobs $(JOBS)) $(if $(SHARD),--shard $(SHARD)) $(if $(filter 1,$(RESUME)),--resume) \
	$(if $(TIME_LIMIT),--time-limit $(TIME_LIMIT)) $(if $(SEED),--seed $(SEED)) $(FILTER))

# Termux sets PREFIX in the environment.
PREFIX ?= $(HOME)/.local
BIN_DIR = $(patsubst ~/%,$(HOME)/%,$(PREFIX))/bin
PROGRAMS = $(if $(NON_LINUX_SYSTEM),,forest-agent) morpheus

# macOS or Android, where only morpheus runs. It is empty on Linux. Older versions of macOS have no `uname -o`.
NON_LINUX_SYSTEM := $(subst Darwin,macOS,$(filter Darwin Android,$(shell uname -o 2>/dev/null || uname -s)))
NEEDS_LINUX = `make $(MAKECMDGOALS)` needs Linux, because forest-agent does not run on $(NON_LINUX_SYSTEM). Run it in a \
	Linux virtual machine, or install morpheus as docs/guides/install.md describes and use `morpheus plant cloud` or \
	`morpheus plant ssh`

.PHONY: help build install demo check test test-system test-slow test-full test-live sweep vm lint lint-scripts fmt doc deny tools manual \
	book pictures findings alerts bench fuzz dist installed fresh prerequisites require-linux require-root build-dev build-tests

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# The programs are compiled one after the other, because together they would need more than 4 GB of memory. Selecting
# both packages each time lets them share their compiled dependencies.
build: prerequisites ## build morpheus and (on Linux) forest-agent in target/release
	for program in $(PROGRAMS); do \
		cargo build --locked --release $(addprefix -p ,$(PROGRAMS)) --bin $$program || exit; \
	done

install: build ## install those optimized programs into ~/.local/bin, without root (PREFIX=DIR installs into DIR/bin)
	mkdir -p "$(BIN_DIR)"
	install -m 0755 $(addprefix target/release/,$(PROGRAMS)) "$(BIN_DIR)"
	@[ "$$(command -v morpheus)" -ef "$(BIN_DIR)/morpheus" ] || echo 'To use them, run: export PATH="$(BIN_DIR):$$PATH"'

demo: require-linux prerequisites ## plant, break and repair a three-node forest on this machine, with a real nats-server
	$(BUILD_DEV) --bin forest-agent --bin morpheus --example demo
	target/debug/examples/demo

check: lint build-tests ## check formatting, and run clippy and the fast tests, which need no server (FILTER="WORD...")
	target/debug/xtask test check $(TEST_OPTIONS)

test: build-tests ## run the fast tests and those with real nats-servers (FILTER="WORD...", SEED=N, REPEAT=N, BUSY_THREADS=N)
	target/debug/xtask test default $(TEST_OPTIONS)

test-system: require-root build-dev ## run the tests that need root and Debian packages, and boot one virtual machine
	target/debug/xtask test system $(TEST_OPTIONS)

test-slow: require-root build-dev ## run the slow scenarios (needs root; SHARD=K/N runs a part, RESUME=1 continues a run)
	target/debug/xtask test slow $(TEST_OPTIONS)

test-full: require-root build-dev ## run test, test-system, test-slow and the regular virtual machine scenarios (needs root)
	target/debug/xtask test full $(TEST_OPTIONS)

test-live: require-linux prerequisites ## check everything against the real Hetzner Cloud (needs HCLOUD_TOKEN; shows the cost and asks first)
	$(if $(HCLOUD_TOKEN),,$(error `make test-live` needs the API token of an empty Hetzner Cloud project in HCLOUD_TOKEN))
	cargo build --locked --release -p forest-agent -p morpheus -p xtask
	target/release/xtask live $(if $(FOREST_TEST_NIMSFOREST),--forest-binary "$(FOREST_TEST_NIMSFOREST)")

MINUTES = 20
sweep: build-dev ## run random commands and faults on a local forest, and follow doctor's remedies (SEED=N, MINUTES=M)
	target/debug/xtask sweep --seed $(or $(SEED),1) --minutes $(MINUTES)

vm: require-root build-dev ## run scenarios on virtual machines with cloud-init, systemd and CIFS (needs root; VM="NAME..." selects some)
	target/debug/xtask vm $(VM)

lint: require-linux prerequisites ## check formatting and run clippy
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets --all-features -- -D warnings
	cargo clippy --locked --workspace --test system --test slow --all-features -- -D warnings

# The scripts that release 0.1 already had are not linted.
ALL_SCRIPTS = $(shell find * -name target -prune -o -name '*.sh' -print)
NEW_SCRIPTS = $(filter-out $(shell cat tools/unlinted-scripts.txt),$(ALL_SCRIPTS))
lint-scripts: ## run ShellCheck and ruff on the scripts that are newer than release 0.1
	@tools/install.sh shellcheck
	@tools/install.sh ruff
	.tools/shellcheck/shellcheck $(NEW_SCRIPTS)
	.tools/ruff-* check --no-cache tests/clients/unchanged

findings: ## check that the scripts in findings/ still reproduce their bugs (FILTER=FILE selects one)
	tools/findings.sh $(FILTER)

fmt: ## format the code
	cargo fmt --all

doc: require-linux prerequisites ## build the API documentation of the libraries, fail on warnings, and run its examples
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --all-features --no-deps
	cargo test --locked --workspace --doc

deny: ## check dependencies for banned crates, licences, sources and (if the database is reachable) advisories
	@tools/install.sh deny
	.tools/cargo-deny-* --locked check bans licenses sources
	@tools/advisories.sh

tools: build-dev ## install the pinned nats-servers into .tools/
	target/debug/xtask tools

manual: require-linux ## regenerate docs/reference/commands.md from the command lines of both binaries
	$(BUILD_DEV) --bin xtask --example demo --features xtask/manual
	target/debug/xtask manual

book: ## build the documentation in target/book and check its links
	tools/book.sh

pictures: tools ## regenerate docs/pictures from a real forest (needs Chromium and tmux)
	tools/pictures.sh

alerts: tools ## check the Prometheus alert rules against a real forest with injected faults
	tools/alerts.sh

bench: require-linux ## run the benchmarks in a release build (BENCH=NAME selects one; FOREST_BEFORE=DIR compares with another build)
	@tools/install.sh bench
	$(if $(filter lifecycle%,$(or $(BENCH),lifecycle)),@tools/install.sh clients)
	cargo build --locked --release --workspace --all-features
	target/release/xtask tools
	PATH="$(CURDIR)/.tools/bench:$$PATH" target/release/bench $(BENCH)

# These flags add the coverage instrumentation that libFuzzer reads, and work on stable Rust. Findings are written to
# target/fuzz. Copy an input that shows a bug to fuzz/corpus, where `cargo test` replays it.
FUZZ = registry secrets lease config listing
FUZZ_SECONDS = 300
COVERAGE = -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
	-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
	-Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1
HOST = $$(rustc -vV | sed -n 's/^host: //p')
fuzz: prerequisites ## fuzz the parsers of untrusted input for five minutes each (FUZZ="registry ...", FUZZ_SECONDS=N)
	@cp Cargo.lock fuzz/Cargo.lock
	RUSTFLAGS="$(COVERAGE)" cargo build --manifest-path fuzz/Cargo.toml --target-dir target/fuzz --target $(HOST)
	@for parser in $(FUZZ); do \
		mkdir -p target/fuzz/$$parser && echo "== $$parser" && \
		FOREST_FUZZ=$$parser target/fuzz/$(HOST)/debug/forest-fuzz -max_total_time=$(FUZZ_SECONDS) -timeout=10 \
			-rss_limit_mb=256 -max_len=65536 -print_final_stats=1 -artifact_prefix=target/fuzz/$$parser- \
			target/fuzz/$$parser fuzz/corpus/$$parser || exit 1; \
	done

DIST_TARGETS = x86_64-unknown-linux-musl aarch64-unknown-linux-musl
dist: ## build the release archives and Debian packages in dist/ (DIST_TARGETS="TARGET..."; default: both Linux targets)
	@tools/install.sh packages
	tools/dist-build.sh $(DIST_TARGETS)
	tools/dist.sh $(DIST_TARGETS)

installed: require-root dist ## install, use and remove those packages on a Debian without Rust (SUITE="bookworm trixie")
	tools/fresh.sh installed $(SUITE)

fresh: require-root ## run `make demo` and `make test` as an ordinary user on a minimal Debian (SUITE="bookworm trixie")
	tools/fresh.sh test $(SUITE)

build-dev: require-linux prerequisites
	$(BUILD_DEV) --bins --examples

build-tests: require-linux prerequisites
	$(BUILD_DEV) --bins --examples --tests

prerequisites:
	@sh tools/prerequisites.sh

# $(error) prints one line. A failing recipe would make `make` print a second.
require-linux:
	$(if $(NON_LINUX_SYSTEM),$(error $(NEEDS_LINUX)),@:)

require-root: require-linux
	$(if $(filter 0,$(shell id -u)),@:,$(error `make $(MAKECMDGOALS)` needs root to create namespaces and mounts; `make test` does not))
