# `make demo` shows sealblk at work, `make test` tests it, `make build` makes target/release/sealblk, and `make dist` the
# faster program that packages and images hold. CONTRIBUTING.md describes the tiers of tests.
#
# Each target first checks what it needs (.ci/require), and installs the Debian packages that are missing
# (.ci/packages.txt), with sudo when you are not root.

export CARGO_TARGET_DIR ?= $(CURDIR)/target
CARGO_DENY_VERSION := 0.20.2
CARGO_DENY := $(CARGO_TARGET_DIR)/tools/cargo-deny-$(CARGO_DENY_VERSION)/bin/cargo-deny

MDBOOK_VERSION := 0.5.4
MDBOOK := $(CARGO_TARGET_DIR)/tools/mdbook-$(MDBOOK_VERSION)/bin/mdbook

CARGO_FUZZ_VERSION := 0.13.1
CARGO_FUZZ := $(CARGO_TARGET_DIR)/tools/cargo-fuzz-$(CARGO_FUZZ_VERSION)/bin/cargo-fuzz
FUZZ_SECONDS ?= 60
FUZZ_TARGETS ?= $(basename $(notdir $(wildcard fuzz/fuzz_targets/*.rs)))

CARGO_DEB_VERSION := 3.8.0
CARGO_DEB := $(CARGO_TARGET_DIR)/tools/cargo-deb-$(CARGO_DEB_VERSION)/bin/cargo-deb
# What `make package` packages, and where. Another program than the default has to be there already.
PROGRAM ?= $(CARGO_TARGET_DIR)/dist/sealblk
PACKAGE ?= $(CARGO_TARGET_DIR)/sealblk.deb
# What `make image` builds for.
PLATFORMS ?= amd64 arm64

# The commit of the release from which tests upgrade.
export LAST_RELEASE := 55935a5
# What `make container` runs.
TARGET ?= test

SEEDS ?= 10000
FIRST_SEED ?= 1
# Of the chaos.
SECONDS ?= 600
SEED ?= $(shell date +%s)

.PHONY: build dist package image chart demo check test test-host test-upgrade test-cluster test-long test-all container
.PHONY: test-aarch64 simulate mutations chaos fmt lint lint-integration lint-demo doc site reference audit bench bench-replication bench-volumes bench-rebuild bench-backup fuzz packages
.NOTPARALLEL:

build: packages
	@[ -e $(CARGO_TARGET_DIR)/release/sealblk ] || echo "The first build takes about ten minutes on two cores."
	cargo build --release

# Optimized as a whole, which takes some minutes more: target/dist/sealblk.
dist: packages
	cargo build --profile dist

# A Debian package, with manual pages, completions and systemd units.
package: $(if $(filter file,$(origin PROGRAM)),dist) packages-package $(CARGO_DEB)
	deploy/package/build $(CARGO_DEB) $(PROGRAM) $(PACKAGE) $(PACKAGE_OPTIONS)

$(CARGO_DEB):
	cargo install cargo-deb --version $(CARGO_DEB_VERSION) --debug --locked --no-default-features --root $(dir $(@D))

# The image for Kubernetes, pushed to IMAGE=REGISTRY/sealblk[:TAG]. The manifests in deploy/ get that name.
image:
	@deploy/image/publish "$$IMAGE" $(PLATFORMS)

# A Helm chart of the manifests in deploy/.
chart:
	@mkdir -p $(CARGO_TARGET_DIR)
	@deploy/chart/build $(CARGO_TARGET_DIR)

# A guest on an encrypted disk of 1 GiB, and the proof that the host's file is ciphertext. Its program lacks the
# feature `cluster`, and so has a folder of its own.
demo: require-debian require-rust packages-demo
	CARGO_PROFILE_RELEASE_DEBUG=false cargo build --release --no-default-features --target-dir $(CARGO_TARGET_DIR)/demo
	demo/run

# The tiers of tests. With FILTER=TEXT, a tier runs only the tests that have TEXT in their names.
check: require-rust require-linters fmt lint
	.ci/tier check $(FILTER)

test: require-debian require-rust require-linters require-root fmt packages-test check lint-integration test-host

# The second half of `make test`.
test-host: require-debian require-rust require-root packages-test
	.ci/tier host $(FILTER)

test-upgrade: require-debian require-rust require-root require-history require-kubernetes packages-test-upgrade
	.ci/build-release $(LAST_RELEASE)
	.ci/tier upgrade $(FILTER)

test-cluster: require-debian require-rust require-root require-kubernetes packages-test-cluster
	@.ci/helm >/dev/null
	.ci/tier cluster $(FILTER)

test-long: require-debian require-rust require-root require-kubernetes packages-test-long lint-demo doc $(CARGO_DEB)
	@.ci/seaweedfs >/dev/null
	.ci/tier long $(FILTER)

test-all: require-debian require-history require-kubernetes test test-upgrade test-cluster test-long

# TARGET in a container with Debian 12.
container:
	.ci/container $(TARGET)

# Replication in worlds made of seeds: SEEDS of them from FIRST_SEED on; TRACE=1 prints the first.
simulate: packages
	SEEDS=$(SEEDS) FIRST_SEED=$(FIRST_SEED) cargo test --profile simulation -p sealblk-replication --test simulation -- --nocapture any_seed_holds

# Replication with real processes: CHAOS_SECONDS of everything that can happen, from SEED on. Needs root.
chaos: packages-test
	CHAOS_SECONDS=$(SECONDS) SEED=$(SEED) cargo test --features integration --test replication -- --nocapture --test-threads 1 chaos::

# Whether the simulator finds what it is for: each mutation breaks a promise on purpose, and must be caught.
mutations: packages-mutations
	crates/replication/mutations/run

# The cipher on the other architecture, under emulation: a Debian of its own is made once, in the
# target folder (1.8 GB).
test-aarch64: packages-test-aarch64
	.ci/test-aarch64

fmt:
	cargo fmt --check

lint: packages
	cargo clippy --workspace --all-targets -- -D warnings

# The tests in integration/, and the benchmarks that use their code. The fuzz targets are a crate of their own, whose lock
# file must keep up with this one's.
lint-integration: packages-test
	cargo clippy --workspace --all-targets --features integration -- -D warnings
	cargo metadata --locked --manifest-path fuzz/.cargo-fuzz/Cargo.toml --format-version 1 > /dev/null

# The program of the demo.
lint-demo: packages
	cargo clippy --no-default-features -- -D warnings

doc: packages
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# The documentation as a site, in target/site/html.
site: $(MDBOOK)
	docs/build-site $(MDBOOK) $(CARGO_TARGET_DIR)/site

# Writes the generated pages in docs/reference anew. `make check` fails while they differ from the program.
reference:
	WRITE_REFERENCE=1 cargo test --workspace --lib cli::reference

$(MDBOOK):
	cargo install mdbook --version $(MDBOOK_VERSION) --locked --no-default-features --features search --root $(dir $(@D))

# Licences, duplicates, sources; known vulnerabilities where their database can be reached.
audit: $(CARGO_DENY)
	$(CARGO_DENY) check bans licenses sources
	@if $(CARGO_DENY) fetch db; then \
		$(CARGO_DENY) check advisories; \
	else \
		echo "audit: the advisory database cannot be reached; known vulnerabilities were NOT checked"; \
	fi

$(CARGO_DENY):
	cargo install cargo-deny --version $(CARGO_DENY_VERSION) --locked --root $(dir $(@D))

# The cipher, the data path on a disk and on tmpfs, and instruction counts: seven minutes. Ratios count, not
# numbers: the first two measure others beside sealblk in the same run. First everything is built, so that nothing is
# measured beside a compiler.
bench: packages-bench
	cargo bench --features integration --no-run --bench xts --bench datapath --bench instructions
	cargo bench --features integration --bench xts
	cargo bench --features integration --bench datapath
	cargo bench --features integration --bench instructions

# Three copies beside one copy, and beside QEMU's quorum over NBD with TLS, in the same run.
bench-replication: packages-bench
	cargo bench --features integration --bench replication

# Idle volumes and many of them: takes minutes, and fails where a target is missed.
bench-volumes: packages-bench
	cargo bench --features integration --bench volumes

# The rebuild of a lost node's copies, beside `cp`. Its 50 volumes of 1 GiB need some 150 GiB: VOLUMES=5 takes fewer.
bench-rebuild: packages-bench
	cargo bench --features integration --bench rebuild

# A full backup, one after 1 % has changed, and a restore, beside restic.
bench-backup: packages-bench
	cargo bench --features integration --bench backup

# Each of FUZZ_TARGETS over random input, from its corpus on. The corpus that grows stays in the target
# folder; a crash goes to fuzz/.cargo-fuzz/artifacts.
# The sanitizers are switches of nightly Rust; RUSTC_BOOTSTRAP lets a stable one have them.
fuzz: packages packages-fuzz $(CARGO_FUZZ)
	for target in $(FUZZ_TARGETS); do \
		mkdir -p $(CARGO_TARGET_DIR)/fuzz/corpus/$$target && \
		RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$(CARGO_TARGET_DIR)/fuzz $(CARGO_FUZZ) run --fuzz-dir fuzz/.cargo-fuzz $$target \
			$(CARGO_TARGET_DIR)/fuzz/corpus/$$target fuzz/corpus/$$target -- -max_total_time=$(FUZZ_SECONDS) \
			|| exit 1; \
	done

$(CARGO_FUZZ):
	cargo install cargo-fuzz --version $(CARGO_FUZZ_VERSION) --locked --root $(dir $(@D))

require-%:
	@.ci/require $*

packages: require-rust require-compilers packages-build
packages-%:
	@.ci/install-packages $*
