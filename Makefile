# Everything a developer runs. Root is needed to install a missing package of the distribution (python3-pip, a C
# compiler, Apache, nftables, what `make vm` needs), which is announced, and by tests that make network namespaces and
# mounts of their own.

# The servers that tests run with, `:` between their paths.
NATS = FOREST_TEST_NATS="$$(ls -d $(CURDIR)/.tools/nats-server-* | paste -sd:)"

# Whole forests and machines run the two programs as people build them: unoptimised, these took more than half of the processors'
# time. BUILT=debug: those of `make test`, which are built sooner, check for overflows and tell where they panic.
BUILT ?= release
$(if $(filter debug release dist,$(BUILT)),,$(error BUILT is "$(BUILT)"; say BUILT=release, BUILT=debug or BUILT=dist))
PROGRAMS = $(NATS) FOREST_TEST_PROGRAMS="$(CURDIR)/target/$(BUILT)"

$(if $(filter command line,$(origin FLOW)),$(error FLOW would choose nothing, and all would run; say FLOWS="$(FLOW)"))

# What runs when, and how many at once: .config/nextest.toml.
NEXTEST = tools/nextest.py run --workspace --locked

.PHONY: help demo dist installed fresh newcomer test webdav forests hunt chaos leave versions lint fmt doc deny bench cloud fuzz tools test-tools \
	build-tools programs alerts manual book pictures vm

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-8s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

fresh: ## make test in roots that hold the smallest Debian and Rust, nothing else (needs root; SUITE="bookworm trixie")
	tools/fresh.sh test $(SUITE)

newcomer: ## README's commands typed by an ordinary user in such a root; their screens go to docs/transcripts (needs root)
	tools/fresh.sh newcomer $(SUITE)

dist: ## build Debian packages and a tarball of both programs in dist/
	tools/dist.sh

installed: dist ## those packages installed, used and removed on Debians without Rust (needs root; SUITE="bookworm trixie")
	tools/fresh.sh installed $(SUITE)

demo: ## show a three-node forest and a single agent on this machine, with a real nats-server
	cargo build --locked --release -p forest-agent -p morpheus -p xtask
	target/release/xtask demo

test: test-tools ## what gates a change: all but whole forests and the long forms, with both versions of nats-server (FLOWS="PART…": those that bear it in their names)
	$(NATS) tools/tests.sh default $(FLOWS)

webdav: test-tools ## eight writers at each door of one directory, on WebDAV servers of many makers; docs/registry.md has the table
	@tools/install.sh webdav
	$(NATS) $(NEXTEST) --success-output immediate --run-ignored all servers::

forests: test-tools programs ## growing, founding, leaving, hosts in namespaces, morpheus (FLOWS="PART…": those that bear it in their names)
	$(PROGRAMS) tools/tests.sh forests $(FLOWS)

hunt: test-tools programs ## tests played ROUNDS=20 times beside BURNERS=4 busy processes (FLOWS="PART…", else all, for hours; BUILT=debug for those of make test)
	$(PROGRAMS) tools/hunt.sh $(FLOWS)

# The long forms say what they saw.
ALOUD = --profile long --success-output immediate
CHAOS = cluster::chaos cluster::renewal that_is_killed killed_at_any_moment nimsforest::restarts nimsforest::chaos
chaos: test-tools programs ## twenty forests planted at one moment, fifty that grow, thirty each that shrink, are taken over, upgraded: under kill -9; NimsForest ended twenty times each way
	$(PROGRAMS) FOREST_CHAOS=long $(NEXTEST) $(ALOUD) --run-ignored all $(CHAOS)

leave: test-tools programs ## forests that get smaller: under load, killed, after a death (minutes each)
	$(PROGRAMS) $(NEXTEST) $(ALOUD) --run-ignored all cluster::leave

versions: test-tools programs ## forests upgraded and taken back between three versions of nats-server, every way (minutes)
	$(PROGRAMS) $(NEXTEST) $(ALOUD) --run-ignored all morpheus::versions

cloud: test-tools programs ## a laptop killed after every single call of the provider's API, in turn
	$(PROGRAMS) FOREST_CLOUD_STRIDE=1 $(NEXTEST) $(ALOUD) hetzner_cloud::killed

alerts: tools ## check the Prometheus alert rules against a real forest with injected faults
	cargo build --locked --workspace
	tools/alerts.sh

manual: ## regenerate docs/commands.md from the command lines of both programs
	cargo build --locked --workspace --all-targets --all-features
	target/debug/xtask manual

book: ## build the documentation in target/book and check its links
	tools/book.sh

pictures: tools ## regenerate docs/pictures from a real forest (needs root, Chromium and tmux)
	cargo build --locked --workspace
	tools/pictures.sh

vm: ## run scenarios on virtual machines with cloud-init, systemd and CIFS (needs root; VM="NAME..." selects some)
	@test "$$(id -u)" = 0 || { echo "make vm creates namespaces, tap devices and mounts; run it as root" >&2; exit 1; }
	cargo build --locked --workspace --all-targets --all-features
	target/debug/xtask tools
	target/debug/xtask install-packages user-mode-linux uml-utilities mmdebstrap xorriso e2fsprogs openssh-client openssl \
		iproute2 nftables samba apache2 binutils
	tools/vm.sh $(VM)

lint: build-tools ## formatting and clippy
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings

fmt: build-tools ## format the code
	cargo fmt --all

doc: build-tools ## the API's documentation, warnings refused
	RUSTDOCFLAGS="-D warnings" cargo doc --no-deps --workspace --locked

deny: ## check dependencies for banned crates, licences, sources and (if the database is reachable) advisories
	@tools/install.sh deny
	.tools/cargo-deny-* --locked check bans licenses sources
	@tools/advisories.sh

# The instrumentation that libFuzzer reads, which every toolchain has. What it finds lies in target/fuzz; an input that
# shows a fault goes into fuzz/corpus, where `make test` tries it from then on.
FUZZ = registry secrets lease config listing
FUZZ_SECONDS = 300
COVERAGE = -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
	-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
	-Cllvm-args=-sanitizer-coverage-trace-compares -Ccodegen-units=1
HOST = $$(rustc -vV | sed -n 's/^host: //p')
fuzz: build-tools ## libFuzzer on every reader of what others write, five minutes each (FUZZ="registry …", FUZZ_SECONDS=N)
	@cp Cargo.lock fuzz/Cargo.lock
	RUSTFLAGS="$(COVERAGE)" cargo build --manifest-path fuzz/Cargo.toml --target-dir target/fuzz --target $(HOST)
	@for reader in $(FUZZ); do \
		mkdir -p target/fuzz/$$reader && echo "== $$reader" && \
		FOREST_FUZZ=$$reader target/fuzz/$(HOST)/debug/forest-fuzz -max_total_time=$(FUZZ_SECONDS) -timeout=10 \
			-rss_limit_mb=256 -max_len=65536 -print_final_stats=1 -artifact_prefix=target/fuzz/$$reader- \
			target/fuzz/$$reader fuzz/corpus/$$reader || exit 1; \
	done

bench: ## run the benchmarks in a release build (BENCH=NAME selects one; FOREST_BEFORE=DIR compares with another build)
	@tools/install.sh bench
	cargo build --locked --release --workspace --all-features
	target/release/xtask tools
	PATH="$(CURDIR)/.tools/bench:$$PATH" target/release/bench $(BENCH)

# Those of the debug build come with the tests.
programs: build-tools ## the two programs as whole forests and machines run them
	$(if $(filter debug,$(BUILT)),,cargo build --locked --profile $(BUILT) --target-dir target)

tools: ## install the pinned nats-servers into .tools/
	cargo xtask tools

# Apache, lighttpd and nginx for WebDAV; ufw and nft for hosts of the tests' own: installing them changes no rule of this machine.
test-tools: tools
	@tools/install.sh oldest
	@tools/install.sh between
	@tools/install.sh nextest
	@tools/install.sh apache
	@tools/install.sh webdav lighttpd nginx
	@tools/install.sh firewall
	@tools/install.sh ssh
	@tools/install.sh clock

build-tools:
	@tools/install.sh build
