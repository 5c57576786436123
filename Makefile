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
RPM ?= $(basename $(PACKAGE)).rpm
# What `make image` builds for.
PLATFORMS ?= amd64 arm64

# The commit of the release from which tests upgrade.
export LAST_RELEASE := 64ee339e
# What `make container` runs.
TARGET ?= test

SEEDS ?= 10000
BACKUP_SEEDS ?= 2000
FIRST_SEED ?= 1
# The tiers take a tenth of the simulators' seeds, and the stored disks of two releases. `make test-unsampled` takes all.
SAMPLE ?= 1
# Of `make soak`.
SECONDS ?= 14400
SHRINK_SECONDS ?= 1800
SITES ?= $(shell echo $$((($$(nproc) + 1) / 2)))
SEED ?= $(shell date +%s)

# Runs the tiers of tests that follow, and prints their times.
TIERS = @FILTER='$(FILTER)' SAMPLE=$(SAMPLE) .ci/step "make $@" .ci/tier
PACKAGE_OF_CRATE = $(if $(filter sealblk%,$(CRATE)),,sealblk-)$(subst _,-,$(notdir $(CRATE:/=)))

.PHONY: build dist package deb cargo-deb image chart release demo container packages packages-to-compile-tests root-on-debian
.PHONY: unit check test test-host test-upgrade test-cluster test-system test-stories stories-and-lint gate
.PHONY: test-long test-cipher test-unsampled test-variants test-shipped test-only test-all test-aarch64 simulate simulate-backups mutations soak soak-cluster fuzz
.PHONY: fmt lint lint-demo doc site reference audit bench bench-replication bench-jobs bench-sums bench-recovery bench-volumes bench-rebuild bench-rekey bench-backup
.NOTPARALLEL:

build: packages
	@[ -e $(CARGO_TARGET_DIR)/release/sealblk ] || echo "The first build takes about ten minutes on two cores."
	cargo build --release

# Optimized as a whole, which takes some minutes more: target/dist/sealblk.
dist: packages
	@.ci/step "make $@" cargo build --profile dist

# A Debian package and an RPM, with manual pages, completions and systemd units.
package: packages-rpm deb
	deploy/package/rpm/build $(PACKAGE) $(RPM)

deb: $(if $(filter file,$(origin PROGRAM)),dist) packages-package $(CARGO_DEB)
	deploy/package/build $(CARGO_DEB) $(PROGRAM) $(PACKAGE) $(PACKAGE_OPTIONS)

cargo-deb: $(CARGO_DEB)

$(CARGO_DEB):
	env --unset CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
		cargo install cargo-deb --version $(CARGO_DEB_VERSION) --debug --locked --no-default-features --root $(dir $(@D))

# The image for Kubernetes, pushed to IMAGE=REGISTRY/sealblk[:TAG]. The manifests in deploy/ get that name.
image:
	@deploy/image/publish "$$IMAGE" $(PLATFORMS)

# A Helm chart of the manifests in deploy/.
chart:
	@mkdir -p $(CARGO_TARGET_DIR)
	@deploy/chart/build $(CARGO_TARGET_DIR)

# The files of the release TAG=vVERSION, in target/release-files: both packages, the image, the chart and SHA256SUMS. The image is
# also pushed to IMAGE=REGISTRY/sealblk.
release:
	@deploy/release "$$TAG" "$$IMAGE" $(CARGO_TARGET_DIR)/release-files

# A guest on an encrypted disk of 1 GiB, and the proof that the host's file is ciphertext.
demo: require-debian require-rust packages-compiler
	@.ci/install-packages demo --ask
	@.ci/step "build the demo" .ci/beside cargo build --profile demo --no-default-features --and .ci/prepare demo
	@demo/run

# The tests of one crate, without lints: `make unit CRATE=manager`. Nothing of sealblk-integration is built. Naming that package gives
# all crates the features that they have in the other targets, so that none is compiled again.
unit: packages-to-compile-tests
	$(if $(CRATE),,$(error Name a crate's folder or `sealblk`, as in `make unit CRATE=manager`))
	@SAMPLE=$(SAMPLE) $$(.ci/nextest) nextest run --package $(PACKAGE_OF_CRATE) --package sealblk-integration \
		--filterset 'group(check)' --test-threads $$((3 * $$(nproc))) $(FILTER)

# The tiers of tests. With FILTER=TEXT, a target runs only the tests that have TEXT in their names.
check: fmt lint
	$(TIERS) check

test: root-on-debian
	$(TIERS) check host

test-host test-system: root-on-debian
	$(TIERS) $(@:test-%=%)

test-upgrade: root-on-debian require-history require-kubernetes
	$(TIERS) upgrade

test-cluster: root-on-debian require-kubernetes
	$(TIERS) cluster

# The tiers that the gate has beyond `make test`.
test-stories: root-on-debian require-history require-kubernetes
	$(TIERS) upgrade cluster system

# The stories leave a third of the processor time over, which is enough for the lints.
stories-and-lint: export WHILE_TESTS_WAIT = lint
stories-and-lint: require-linters test-stories

test-long: root-on-debian require-kubernetes
	$(if $(FILTER),$(error Run some of the long tests with `make test-only FILTER=$(FILTER)`))
	@.ci/step "make $@" $(MAKE) --no-print-directory --keep-going lint-demo doc test-cipher test-unsampled test-variants test-shipped

# Whether a key stays on the stack depends on the optimizer, so the cipher is also tested as users build it.
test-cipher: packages-to-compile-tests
	@.ci/step "make $@" sh -ec 'for profile in release dist; do cargo test --quiet --profile $$profile --package sealblk-crypto --lib; done'

test-unsampled test-variants: SAMPLE = 0

test-unsampled: root-on-debian require-history require-kubernetes
	$(TIERS) check host upgrade cluster

test-variants: root-on-debian require-kubernetes
	$(TIERS) long

# The tests of the Debian package, with the program that users get.
test-shipped: export SEALBLK_PROGRAM = $(PROGRAM)
test-shipped: root-on-debian $(if $(filter file,$(origin PROGRAM)),dist)
	$(TIERS) shipped

# Some tests, in whichever tiers they are.
test-only: root-on-debian require-kubernetes
	$(if $(FILTER),,$(error Name the tests, as in `make test-only FILTER=failover`))
	$(TIERS) check host upgrade cluster system long shipped

test-all: gate test-long

gate:
	.ci/run

# TARGET in a container with Debian 12.
container:
	.ci/container $(TARGET) FILTER='$(FILTER)'

# Replication in worlds made of seeds: SEEDS of them from FIRST_SEED on; TRACE=1 prints the first.
simulate: packages
	SEEDS=$(SEEDS) FIRST_SEED=$(FIRST_SEED) cargo test --profile simulation -p sealblk-replication --test simulation -- --nocapture any_seed_holds

# Backups in worlds made of seeds, BACKUP_SEEDS of them from FIRST_SEED on, and the night of a disk of 10 TiB.
simulate-backups: packages
	SEEDS=$(BACKUP_SEEDS) FIRST_SEED=$(FIRST_SEED) cargo test --profile simulation -p sealblk-backup --lib -- tests::hostile tests::hosts
	TIB=10 cargo test --profile simulation -p sealblk-backup --lib -- --nocapture tests::scale

# The whole product under random faults, on SITES sites at a time from SEED on, for SECONDS or until FAULTS have struck.
# STORY=FILE replays the steps of a failure.
soak: root-on-debian require-history
	.ci/prepare system
	cargo build --workspace --bins --test soak
	.ci/build-release $(LAST_RELEASE)
	SOAK_SECONDS=$(SECONDS) SOAK_SHRINK_SECONDS=$(SHRINK_SECONDS) SOAK_SITES=$(SITES) SOAK_FAULTS=$(FAULTS) \
		SEED=$(SEED) STORY=$(abspath $(STORY)) \
		SEALBLK_PROGRAM=$(or $(SEALBLK_PROGRAM),$(CARGO_TARGET_DIR)/debug/sealblk) \
		cargo test --workspace --test soak -- --nocapture any_seed_holds

# The same for a cluster, whose objects, etcd and drives are lost.
soak-cluster: root-on-debian
	.ci/prepare cluster
	cargo build --workspace --bins --test cluster
	SOAK_SECONDS=$(SECONDS) SEED=$(SEED) SEALBLK_PROGRAM=$(or $(SEALBLK_PROGRAM),$(CARGO_TARGET_DIR)/debug/sealblk) \
		cargo test --workspace --test cluster -- --nocapture any_seed_holds

# Whether the simulator finds what it is for: each mutation breaks a promise on purpose, and must be caught.
mutations: packages-mutations
	mutations/run

# The cipher on the other architecture, under emulation: a Debian of its own is made once, in the
# target folder (1.8 GB).
test-aarch64: packages-test-aarch64
	.ci/test-aarch64

fmt: require-rust require-linters
	cargo fmt --all --check

# Cargo leaves the tests in integration/ out of --all-targets; --benches has the unit tests. The fuzz targets are a crate of
# their own, whose lock file must keep up with this one's.
lint: require-linters packages-to-compile-tests
	@.ci/step "make $@" cargo clippy --workspace --lib --bins --benches --test '*' -- -D warnings
	.ci/check-features
	cargo metadata --locked --manifest-path fuzz/.cargo-fuzz/Cargo.toml --format-version 1 > /dev/null

# The program of the demo.
lint-demo: packages
	cargo clippy --no-default-features -- -D warnings

doc: packages-to-compile-tests
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps
	cargo test --workspace --doc --quiet

# The documentation as a site, in target/site/html.
site: $(MDBOOK)
	docs/build-site $(MDBOOK) $(CARGO_TARGET_DIR)/site

# Writes the generated pages in docs/reference anew. `make check` fails while they differ from the program.
reference: packages-to-compile-tests
	WRITE_REFERENCE=1 cargo test --workspace --lib cli::reference

$(MDBOOK):
	cargo install mdbook --version $(MDBOOK_VERSION) --locked --no-default-features --features search --root $(dir $(@D))

# Licences, duplicates, sources and known vulnerabilities. The database of advisories comes from GitHub.
audit: $(CARGO_DENY)
	$(CARGO_DENY) check bans licenses sources
	@$(CARGO_DENY) fetch db || { \
		echo "The audit has FAILED: the database of advisories cannot be fetched, so no vulnerability was checked." >&2; \
		exit 1; \
	}
	$(CARGO_DENY) check advisories

$(CARGO_DENY):
	env --unset CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
		cargo install cargo-deny --version $(CARGO_DENY_VERSION) --debug --locked --root $(dir $(@D))

# The cipher, the data path on a disk and on tmpfs, and instruction counts: seven minutes. Ratios count, not
# numbers: the first two measure others beside sealblk in the same run. First everything is built, so that nothing is
# measured beside a compiler.
bench: packages-bench
	cargo bench --no-run --bench xts --bench datapath --bench instructions
	cargo bench --bench xts
	cargo bench --bench datapath
	cargo bench --bench instructions

# Three copies beside three plain disks that are written at once: takes ten minutes, and fails where an aim is missed.
# CEPH=1 runs Ceph beside them.
bench-replication: packages-bench $(if $(filter 1,$(CEPH)),packages-bench-ceph)
	cargo bench --bench replication

# Jobs over a whole disk: beside `dd`, in a large thin disk, and over a slow link. Needs root, and fails where an aim is missed.
bench-jobs: packages-bench
	cargo bench --bench jobs

# What sums and scrubs cost. Its disk with cold sums needs 65 GiB: COLD_GIB=8 takes less.
bench-sums: packages-bench
	cargo bench --bench sums

# What a crash and a short absence cost three copies. BEFORE=PROGRAM measures another sealblk in turns. Needs root.
bench-recovery: packages-bench
	cargo bench --bench recovery

# Idle volumes and many of them: takes minutes, and fails where a target is missed.
bench-volumes: packages-bench
	cargo bench --bench volumes

# The rebuild of a lost node's copies, beside `cp`. Its 50 volumes of 1 GiB need some 150 GiB: VOLUMES=5 takes fewer.
bench-rebuild: packages-bench
	cargo bench --bench rebuild

# How long a guest waits while its disk gets a new key, on a booted host with the package. Needs root.
bench-rekey: root-on-debian
	.ci/prepare shipped
	cargo bench --bench rekey

# Backups and a restore beside restic, restores of half-empty pages, and backups after pgbench. The last two need root.
bench-backup: packages-bench
	cargo bench --bench backup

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

root-on-debian: require-debian require-rust require-root packages-to-compile-tests

packages-to-compile-tests: require-rust require-compilers require-openssl packages-check
packages: require-rust require-compilers packages-build
packages-%:
	@.ci/install-packages $*
