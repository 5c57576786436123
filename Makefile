# `make demo` shows sealblk at work, `make test` tests all of it, `make build` makes target/release/sealblk, and
# `make dist` the faster program that packages and images hold. Each target first installs the Debian packages that it
# needs and that are missing, with sudo when you are not root.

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

SEEDS ?= 10000
FIRST_SEED ?= 1
# Of the chaos.
SECONDS ?= 600
SEED ?= $(shell date +%s)

.PHONY: build dist package image chart demo test releases test-aarch64 simulate mutations chaos fmt lint doc site audit bench bench-replication bench-volumes fuzz packages
.NOTPARALLEL:

build: packages
	@[ -e $(CARGO_TARGET_DIR)/release/sealblk ] || echo "The first build takes about four minutes on two cores."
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

# A guest on an encrypted disk of 1 GiB, and the proof that the host's file is ciphertext.
demo: packages-demo build
	demo/run

test: packages-test $(CARGO_DEB) releases fmt lint doc
	.ci/test

# The programs of earlier releases, with which tests upgrade.
releases: packages-test
	.ci/build-release a3b39f5
	.ci/build-release ed44270
	.ci/build-release 8ee7167

# Replication in worlds made of seeds: SEEDS of them from FIRST_SEED on; TRACE=1 prints the first.
simulate: packages
	SEEDS=$(SEEDS) FIRST_SEED=$(FIRST_SEED) cargo test --profile simulation -p sealblk-replication --test simulation -- --nocapture any_seed_holds

# Replication with real processes: CHAOS_SECONDS of everything that can happen, from SEED on. Needs root.
chaos: packages-test
	CHAOS_SECONDS=$(SECONDS) SEED=$(SEED) cargo test --test replication -- --nocapture --test-threads 1 chaos::

# Whether the simulator finds what it is for: each mutation breaks a promise on purpose, and must be caught.
mutations: packages-mutations
	crates/replication/mutations/run

# The cipher on the other architecture, under emulation: a Debian of its own is made once, in the
# target folder (1.8 GB).
test-aarch64: packages-test-aarch64
	.ci/test-aarch64

fmt:
	cargo fmt --check

# The fuzz targets are a crate of their own, whose lock file must keep up with this one's.
lint: packages-test
	cargo clippy --workspace --all-targets -- -D warnings
	cargo metadata --locked --manifest-path fuzz/.cargo-fuzz/Cargo.toml --format-version 1 > /dev/null

doc: packages
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# The documentation as a site, in target/site/html.
site: $(MDBOOK)
	docs/build-site $(MDBOOK) $(CARGO_TARGET_DIR)/site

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
	cargo bench --no-run --bench xts --bench datapath --bench instructions
	cargo bench --bench xts
	cargo bench --bench datapath
	cargo bench --bench instructions

# Three copies beside one copy, and beside QEMU's quorum over NBD with TLS, in the same run.
bench-replication: packages-bench
	cargo bench --bench replication

# Idle volumes and many of them: takes minutes, and fails where a target is missed.
bench-volumes: packages-bench
	cargo bench --bench volumes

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

packages: packages-build
packages-%:
	@.ci/install-packages $*
