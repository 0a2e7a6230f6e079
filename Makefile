# `make check`, `test`, `test-peers` and `test-release` are the four tiers of checks. `make help` lists all targets.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
# A tier runs its checks in the order of its prerequisites, cheapest first. With -k it continues after a failure.
.NOTPARALLEL:
CARGO ?= cargo
# Where cargo puts its output.
TARGET := $(or $(CARGO_TARGET_DIR),target)
# Where peers and checking tools are installed when the machine has none.
S3 := $(abspath $(TARGET)/s3)
TOOLS := $(abspath $(TARGET)/tools)
export PATH := $(TOOLS)/bin:$(PATH):$(S3)/bin

# The commit of the last release.
RELEASED ?= 44bd5496

# Many tests wait for timers or other processes.
export NEXTEST_TEST_THREADS ?= $(shell echo $$((2 * $$(getconf _NPROCESSORS_ONLN))))
# The profiles are in .config/nextest.toml. The fixed seed makes a failure of a property test repeatable.
NEXTEST = PROPTEST_RNG_SEED=$${PROPTEST_RNG_SEED:-1} $(CARGO) nextest run --locked
NEEDS_PROGRAMS := ^needs [a-z0-9_, -]+$$
# $(call ignored,PATTERN) selects the ignored tests whose reason matches PATTERN.
ignored = --tests --run-ignored only -E "$$(./loadtest/ignored-tests '$(1)')"

.PHONY: help long check test test-peers test-release test-reference format structure clippy rustdoc lint-other nextest control-plane quick-tests rust-tests peer-tests release-tests debug-binary release-binary garage
.PHONY: peers lint deny fix build ui cluster upgrade compose differential interop upstream docs dist package release chart bench compaction graphs formats rules migrate dashboard usage panels cold protocols speed gate model history crash s3s buckets fuzz parsers soak rehearsal overload scale ring cores repair sim outages alerts rules-differential planted

help: ## list the targets
	@grep -hE '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z0-9-]+):.*## /\1\t/' | expand -t 20

check: format structure clippy quick-tests ## before every commit: formatting, structure, Clippy, library tests and smoke tests

test: format structure clippy rustdoc rust-tests ## all Rust lints, and every test that needs no outside program

test-peers: lint-other site peer-tests guides ui ## the other linters, the site, real peers, the guides and the UI in a browser (root)

test-release: peers gate release-tests upgrade ## the gate, latency and memory bounds, the chart, the rehearsal and the upgrade (root, an idle machine)

# `sim` and `history` take seeds as TARGET@FROM..TO, so that an interruption loses only one part of them.
LONG_CHECKS ?= test test-peers test-release $(if $(NARTHEX_SHARED),test-reference) $(if $(NARTHEX_PEERS),interop differential) \
	deny release compose history@0..50 history@50..100 sim@0..250 sim@250..500 sim@500..750 sim@750..1000 soak rehearsal \
	outages overload alerts rules-differential buckets cluster model crash planted fuzz parsers
COMMIT := $(shell git rev-parse --short HEAD 2>/dev/null)
PASSED := $(TARGET)/passed/$(COMMIT)
# A failed property test leaves a file, which must not stop the other checks.
REQUIRE_COMMIT = changes=$$(git status --porcelain -- ':!*proptest-regressions*'); \
	[ -z "$$changes" ] && [ "$$(git rev-parse --short HEAD)" = "$(COMMIT)" ] || \
	{ echo "The files differ from commit $(COMMIT), so no result can be recorded for it."; exit 1; }

long: $(addprefix $(PASSED)/,$(LONG_CHECKS)) ## every tier and long check that has not yet passed on this commit, or those in LONG_CHECKS (root; most of a day)
	@$(if $(NARTHEX_PEERS),,echo "Without NARTHEX_PEERS, interop and differential are not among the default checks.")
	@$(if $(NARTHEX_SHARED),,echo "Without NARTHEX_SHARED, test-reference is not among the default checks.")
	@echo "Passed on $(COMMIT): $(LONG_CHECKS)"

$(PASSED)/%:
	@[[ $* =~ ^(sim|history)@[0-9]+\.\.[0-9]+$$ ]] || grep -q '^$*:.*##' Makefile || { echo "$* is not a check."; exit 1; }
	@$(REQUIRE_COMMIT)
	@mkdir -p $(@D)
	env -u SEED -u NARTHEX_SEEDS $(addprefix NARTHEX_SEEDS=,$(word 2,$(subst @, ,$*))) $(MAKE) $(firstword $(subst @, ,$*)) 2>&1 | tee $@.log
	@$(REQUIRE_COMMIT)
	@touch $@

test-reference: nextest ## the tests that compare with the reference data in NARTHEX_SHARED
	$(NEXTEST) --profile reference $(call ignored,^needs NARTHEX_SHARED$$)

lint: format lint-other clippy rustdoc ## rustfmt, Ruff, mypy, tsc, Biome, ShellCheck, actionlint, Clippy and rustdoc

format:
	$(CARGO) fmt --all --check

structure:
	$(CARGO) test --locked --quiet -p tidy

clippy:
	$(CARGO) clippy --all-targets --features narthex-fuzz/server --locked -- -D warnings

rustdoc:
	RUSTDOCFLAGS=-Dwarnings $(CARGO) doc --no-deps --features narthex-fuzz/server --locked

lint-other: peers
	ruff check --no-cache loadtest/manual loadtest/*.py
	ruff format --no-cache --check loadtest/manual loadtest/*.py
	actionlint .github/workflows/*.yml
	grep -rlE --exclude-dir=node_modules --exclude-dir=test-results '^#!/.*(bash|/sh)$$' .ci deploy fuzz ingest loadtest proto querier receiver storage tests | xargs shellcheck
	mypy --strict --cache-dir $(TARGET)/mypy loadtest/manual loadtest/*.py
	cd querier/ui && npm run check

quick-tests: nextest
	$(NEXTEST) --profile check --lib --test e2e

rust-tests: nextest
	$(NEXTEST) --tests
	$(CARGO) test --locked --quiet --doc

peer-tests: nextest peers
	$(NEXTEST) --profile peers $(call ignored,$(NEEDS_PROGRAMS))

# With a test target, a build reuses the crates that were compiled for the tests or the gate.
debug-binary: peers
	$(CARGO) build --locked --features ui --bin narthex --test tidy

release-binary:
	NARTHEX_UI=$${NARTHEX_UI:-$(if $(shell command -v npm),required,off)} $(CARGO) build --release --locked --bin narthex --test tidy

release-tests upgrade: export NARTHEX_BIN = $(abspath $(TARGET)/release/narthex)
release-tests: nextest peers control-plane release-binary
	$(NEXTEST) --profile released --test e2e
	$(NEXTEST) --profile release $(call ignored,make test-release$$)

nextest:
	CARGO=$(CARGO) ./loadtest/install-nextest $(TOOLS)

peers: ## install the real programs that tests talk to (Debian: Prometheus, promtool, node_exporter, Alertmanager, VictoriaMetrics, InfluxDB, HAProxy, ShellCheck; Python: moto, OpenTelemetry and InfluxDB clients; micromamba: SeaweedFS, kubectl, Helm, actionlint)
	./loadtest/install-peers $(S3)
	if command -v npm >/dev/null; then cd querier/ui && { [ node_modules/.bin/playwright -nt package-lock.json ] || npm ci; }; fi

control-plane:
	./loadtest/install-peers $(S3) control-plane

deny: ## licences, banned crates and sources of the dependencies, and advisories where their database is reachable
	CARGO=$(CARGO) ./loadtest/check-dependencies $(TOOLS)

fix: ## format and apply what lints can fix
	$(CARGO) fmt --all
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged

docs: ## regenerate the references of flags and metrics, the shipped alerts, the runbook, the HTTP API, the tables for Thanos and the benchmark chart
	NARTHEX_RECORD=1 $(CARGO) test reference_is_current
	./loadtest/manual/draw_chart.py >docs/images/benchmarks.svg

.PHONY: site guides pictures
site: ## the manual as a site with search, in target/site; fails on a broken link or an outdated chart
	./loadtest/install-peers $(S3) mdbook
	./loadtest/manual/draw_chart.py | cmp - docs/images/benchmarks.svg
	./loadtest/manual/build_site.py $(TARGET)/site

guides: peers debug-binary ## run the commands of the guide, or with SCENARIOS=NAME those of one scenario
	./loadtest/manual/run_guides.py $(TARGET)/debug/narthex $(SCENARIOS)

pictures: peers build ## retake the manual's screenshots (five minutes)
	cd querier/ui && NARTHEX_BIN=$(abspath $(TARGET)/release/narthex) npx playwright test --config manual

build: ## the binary, as users build it
	$(CARGO) build --release --locked -p node

package: export NARTHEX_UI ?= required
package: build ## a tarball and Debian and RPM packages in target/package, with the web UI (needs npm; NARTHEX_UI=off leaves it out)
	./deploy/package $(TARGET)/release/narthex $(TARGET)/package

IS_MACOS := $(filter Darwin,$(shell uname -s))
RELEASE_TARGETS ?= $(addsuffix $(if $(IS_MACOS),-apple-darwin,-unknown-linux-gnu),x86_64 aarch64)
release: export NARTHEX_UI ?= required
release: ## this system's binaries in target/binaries; on Linux also packages of all that are there, the image and the chart in target/artefacts (needs npm, Helm, rpm and a cross compiler)
	CARGO=$(CARGO) ./deploy/release/build $(TARGET)/binaries $(RELEASE_TARGETS)
	$(if $(IS_MACOS),,CARGO=$(CARGO) ./deploy/release/pack $(TARGET)/binaries $(TARGET)/artefacts)

chart: peers control-plane ## only the test of the Helm chart on a real control plane (root; eight minutes)
	$(CARGO) test --locked --test suite kubernetes::the_chart -- --include-ignored

ui: peers debug-binary ## the unit and browser tests of the web UI (needs npm and Chromium)
	cd querier/ui && NARTHEX_BIN=$(abspath $(TARGET)/debug/narthex) npm test

cluster: peers ## the long forms of the ring's tests: fifty kills, long stops, under full load (about an hour)
	$(CARGO) test --release --test e2e cluster:: -- --include-ignored --skip upgrade:: --skip outages:: --skip rehearsal:: --nocapture --test-threads 1

upgrade: release-binary ## a rolling upgrade under load from the latest release (or RELEASED=COMMIT), which is built from the Git history
	mkdir -p $(TARGET)/released/$(RELEASED) && git archive $(RELEASED) | tar -x -C $(TARGET)/released/$(RELEASED)
	cd $(TARGET)/released/$(RELEASED) && NARTHEX_UI=off $(CARGO) build --release --locked -p node --target-dir target
	NARTHEX_RELEASED_BIN=$(abspath $(TARGET)/released/$(RELEASED)/target/release/narthex) \
		$(CARGO) test --locked --test e2e cluster::upgrade:: -- --include-ignored --nocapture

compose: peers ## both stacks of deploy/compose under Docker or podman, with a receiver killed under load (root; builds images where no registry is reachable)
	./deploy/compose/try

s3s: ## install s3s-fs, a third S3 server, and run the bucket conformance suite on it (minutes to build)
	$(CARGO) install s3s-fs --version 0.14.1 --features binary --locked --root $(S3)
	$(CARGO) test --locked --test suite conformance::s3s -- --ignored

garage: ## the bucket conformance suite on an installed Garage
	$(CARGO) test --locked --test suite conformance::garage -- --ignored

buckets: peers ## SeaweedFS, moto, Azurite and fake-gcs-server (needs npm and Go), faults, and what starts and queries over large blocks cost (minutes)
	hash azurite-blob 2>/dev/null || npm install --global --prefix $(S3) azurite@3.35.0
	hash fake-gcs-server 2>/dev/null || GOBIN=$(S3)/bin go install github.com/fsouza/fake-gcs-server@v1.56.1
	$(CARGO) test --release -p node --test suite bucket:: -- --include-ignored --skip garage --skip s3s --nocapture --test-threads 1

compaction: build ## CPU and memory of `narthex compact` beside Thanos's compactor (NARTHEX_PEERS names a folder with thanos; minutes, 15 GB of disk)
	$(CARGO) run --release -p loadtest --example compaction -- $(NARTHEX_PEERS)/thanos

graphs: build ## CPU of 30-day and one-year graphs beside VictoriaMetrics (a newer one below NARTHEX_PEERS, or Debian's; minutes, 5 GB of disk; GRAPHS=--raw runs only the raw year and uneven samples)
	$(CARGO) run --release -p loadtest --example graphs -- $(GRAPHS)

formats: build ## columnar blocks beside Thanos's format: bytes, compaction, and queries from S3 at 30 ms (needs numpy; ten minutes)
	NARTHEX_BIN=$(TARGET)/release/narthex ./loadtest/formats.py

protocols: build ## CPU and memory of OTLP and text ingestion beside VictoriaMetrics (a newer one below NARTHEX_PEERS; minutes)
	$(CARGO) run --release -p loadtest --example protocols

migrate: build ## samples per second and memory of `tools migrate` beside vmctl (a newer VictoriaMetrics below NARTHEX_PEERS; minutes)
	$(CARGO) run --release -p loadtest --example migrate

dashboard: build ## CPU of refreshing a 24-hour dashboard with the result cache, relative to its first load (two minutes)
	$(CARGO) run --release -p loadtest --example dashboard

usage: ## what the advice on unused metrics saves, and what tracking costs (DASHBOARD is the absolute path of Grafana's Node Exporter Full; five minutes)
	$(CARGO) test --release --test e2e usage:: -- --ignored --nocapture --test-threads 1

panels: build ## CPU of 22 dashboard queries on one node, a ring, and a ring after a restart or a cut, beside VictoriaMetrics; then of graphs and SLO rules over a month, also beside Prometheus (a quarter of an hour)
	$(CARGO) run --release -p loadtest -- compare --dashboards --snappy patched --jitter 33 --churn 0.1
	$(CARGO) run --release -p loadtest -- compare --history

cold: build ## time and requests of cold queries over a bucket with 30 ms of latency, beside the Thanos in NARTHEX_PEERS (five minutes)
	$(CARGO) run --release -p loadtest -- compare --bucket --series 600000 --thanos $(NARTHEX_PEERS)/thanos

rules: build ## CPU and memory of 1,000 rules over 100,000 series beside Prometheus (PROMETHEUS names another than Debian's; ten minutes)
	$(CARGO) run --release -p loadtest --example rules -- $(PROMETHEUS)

repair: build ## CPU and memory of restoring a lost disk's redundancy, relative to ingestion at three copies (two minutes)
	$(CARGO) run --release -p loadtest --example repair

ring: build ## what writes and idle members cost in rings of up to 24; writes also on NARTHEX_RELEASED_BIN and the thanos in NARTHEX_PEERS (needs namespaces; half an hour)
	$(CARGO) build --release -p loadtest --example ring
	./loadtest/isolated $(TARGET)/release/examples/ring writes
	./loadtest/isolated $(TARGET)/release/examples/ring overhead

cores: build ## how one large tenant's replay, cut and compaction use a second core and four compactors; also on NARTHEX_RELEASED_BIN (a quarter of an hour, 12 GiB of memory)
	$(CARGO) run --release -p loadtest --example ring -- cores

gate: ## instructions per sample in each stage of the hot paths; fails at +2 % over loadtest/gate.txt
	./loadtest/gate

speed: ## what single parts cost: chunks, commit, replay, cut, memory through a cut, many tenants, placement (measurements, not tests)
	$(CARGO) test --release -p storage --test suite speed:: -- --ignored --nocapture --test-threads 1
	$(CARGO) test --release -p ingest --lib bench -- --ignored --nocapture --test-threads 1 --skip bench::cut --skip bench::gate
	for shape in a_million_series a_whole_window fifty_minutes; do \
		$(CARGO) test --release -p ingest --lib bench::cut::$$shape -- --ignored --nocapture; done
	$(CARGO) test --release -p receiver --lib placement -- --ignored --nocapture --test-threads 1
	$(CARGO) test --release -p cluster --lib group -- --ignored --nocapture --test-threads 1
	$(CARGO) bench -p receiver

differential: ## thousands of generated queries to Narthex and to two versions of Prometheus (NARTHEX_PEERS names a folder with prometheus-3.17)
	$(CARGO) test --release --test e2e -- --ignored --nocapture --test-threads 1 differential::thousands match_prometheus_3

interop: peers ## Narthex with real Thanos components (NARTHEX_PEERS names a folder with thanos and prometheus-3.17; see docs/reference/thanos.md)
	$(CARGO) test --release --test e2e -- interop:: _thanos_ --include-ignored --test-threads 2
	$(CARGO) test --locked --test suite prometheus_3_reads_our_blocks -- --ignored
	./loadtest/manual/run_guides.py $(TARGET)/release/narthex migrate/thanos

upstream: ## Prometheus's PromQL scripts, and the names in the checkouts PROMETHEUS_SOURCE and THANOS_SOURCE that Narthex (or NARTHEX_BIN) does not know
	$(if $(and $(PROMETHEUS_SOURCE),$(THANOS_SOURCE)),,$(error Set PROMETHEUS_SOURCE and THANOS_SOURCE to checkouts of those projects))
	$(if $(NARTHEX_BIN),,$(CARGO) build --locked --bin narthex --test tidy)
	./loadtest/upstream.py "$(or $(NARTHEX_BIN),$(TARGET)/debug/narthex)" "$(PROMETHEUS_SOURCE)" "$(THANOS_SOURCE)"

fuzz: ## hundreds of thousands of mutated queries; with cargo-fuzz, also five minutes of coverage-guided fuzzing
	NARTHEX_SEEDS=$${NARTHEX_SEEDS:-40} $(CARGO) test --release -p promql --test suite anything::
	if command -v cargo-fuzz >/dev/null; then ./fuzz/run query -max_total_time=300 -max_len=400 -timeout=20; fi

parsers: ## coverage-guided fuzzing of the parsers of network and disk bytes, ten minutes each (needs cargo-fuzz; two and a half hours)
	for target in snappy write request_line messages scan wal index chunk column shard bucket state template block_files prometheus_wal; do \
		./fuzz/run $$target -max_total_time=600 -timeout=20 -print_final_stats=1 || exit 1; done

soak: peers ## a whole cluster on an aged bucket through 60 block cycles; fails on a lost sample, a wrong old graph, or growing memory, descriptors or disk (needs libfaketime; an hour)
	$(CARGO) test --release --test e2e long_term::soak:: -- --ignored --nocapture

rehearsal: peers ## a Prometheus HA pair pushes to six members on a year-old bucket through restarts, stalls, scaling and rollouts; fails on a dropped sample, a failed query, or a wrong 30-day graph or rule (a quarter of an hour)
	$(CARGO) test --release --test e2e cluster::rehearsal::ordinary_operation_at -- --ignored --nocapture

overload: peers build ## a quiet tenant beside one that explodes a label, floods a backlog and reads heavily, on a ring with 512 MiB per node (15 minutes)
	$(CARGO) run --release -p loadtest --example overload

scale: build ## memory of 10,000 connected senders, and CPU per sample at ten million series (five minutes, 16 GiB of memory)
	$(CARGO) run --release -p loadtest --example scale

sim: ## 1,000 seeds of the cluster simulation (an hour and a half on two cores); with SEED=N, that seed with its log
ifdef SEED
	NARTHEX_SEED=$(SEED) NARTHEX_SIM_LOG=$${NARTHEX_SIM_LOG:-info,openraft=warn} \
		$(CARGO) test --release -p sim --test simulation -- --exact one_seed --ignored --nocapture
else
	NARTHEX_SEEDS=$${NARTHEX_SEEDS:-1000} $(CARGO) test --release -p sim --test simulation -- --nocapture
endif

outages: peers ## six members lose the bucket for ten minutes and then a zone, while alerts must arrive (a quarter of an hour)
	$(CARGO) test --release --test e2e cluster::outages::alerts_arrive_after -- --ignored --nocapture

alerts: peers ## causes the fault of each shipped alert and sees it fire; with THANOS_ALERTS=FILE, the Thanos mixin's too (needs strace, libfaketime, namespaces; ten minutes)
	$(CARGO) test --release --test e2e --no-run
	./loadtest/isolated $(CARGO) test --offline --release --test e2e alerts:: -- --include-ignored --nocapture --test-threads 5

rules-differential: peers ## ten seeds of generated rule groups on Narthex and Prometheus (eight minutes)
	NARTHEX_SEEDS=$${NARTHEX_SEEDS:-10} $(CARGO) test --release --test e2e rules_differential:: -- --ignored

planted: ## checks that the simulation catches bugs planted in a copy of the source
	CARGO=$(CARGO) ./loadtest/sim/plant-bugs $(TARGET)/planted

model: ## ten thousand random operation sequences on an ingester, against a model (an hour or less)
	NARTHEX_SEEDS=$${NARTHEX_SEEDS:-10000} $(CARGO) test --release -p ingest --test model

history: ## 100 seeds of random deletions, backfill, retention, damage and restores against a model (half an hour); NARTHEX_BUCKET=seaweedfs uses that
	NARTHEX_SEEDS=$${NARTHEX_SEEDS:-100} $(CARGO) test --release --test e2e long_term::model::

crash: ## power losses, kills, faults and flipped bits by the thousand (an hour or less)
	NARTHEX_SEEDS=1000 $(CARGO) test --release -p ingest --test crash -- --skip flipped_bit
	NARTHEX_SEEDS=10000 $(CARGO) test --release -p ingest --test crash flipped_bit

dist: ## a binary with profile-guided optimisation, in target/dist (half an hour; needs llvm-tools of rustup)
	./deploy/dist

bench: build ## many loads beside the installed peers, into target/benchmark-results.md (over an hour on an idle machine)
	$(CARGO) run --release -p loadtest -- compare --suite --rounds 2 --markdown $(TARGET)/benchmark-results.md
