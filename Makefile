# `make test` is the whole test suite and installs what it needs. `make help` lists the other targets.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
CARGO ?= cargo
# Where cargo puts its output.
TARGET := $(or $(CARGO_TARGET_DIR),target)
# Where an S3 server is put when the machine has none.
S3 := $(abspath $(TARGET)/s3)
export PATH := $(PATH):$(S3)/bin

# Where checking tools are installed when the machine has none.
TOOLS := $(abspath $(TARGET)/tools)

# The commits of all releases, oldest first.
RELEASES := 35140cd b38ed0a 2fc654d
RELEASED ?= $(lastword $(RELEASES))

# $(call with,PROGRAMS,COMMAND) runs COMMAND if PROGRAMS are installed. With NARTHEX_STRICT=1 they must be.
with = if hash $(1) 2>/dev/null; then $(2); else echo "Ignored: a check that needs $(1)"; [ "$(NARTHEX_STRICT)" != 1 ]; fi

.PHONY: help test test-release peers lint deny api fix build ui cluster upgrade compose differential interop docs dist package release chart bench compaction graphs rules dashboard usage panels cold protocols speed gate model history crash s3s buckets fuzz parsers soak rehearsal overload scale ring repair sim outages alerts rules-differential planted

help: ## list the targets
	@grep -hE '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z0-9-]+):.*## /\1\t/' | expand -t 20

test: peers lint site ui guides ## the lints, the manual, the web UI, `cargo test`, and the tests that need real peers
	CARGO=$(CARGO) ./loadtest/run-tests

test-release: peers gate ## the release build starts quickly, keeps its memory bounds and opens released data, and the instruction gate holds
	@# With `--test gate`, the binary reuses the crates that the gate has compiled.
	$(CARGO) build --release --locked --bin narthex --test gate
	NARTHEX_BIN=$(abspath $(TARGET)/release/narthex) $(CARGO) test --locked --test e2e --test suite -- \
		--include-ignored first_minutes:: released:: store_gateway_memory

peers: ## install the real programs that tests talk to (Debian: Prometheus, promtool, node_exporter, Alertmanager, VictoriaMetrics, InfluxDB, HAProxy, ShellCheck; Python: moto, OpenTelemetry and InfluxDB clients; micromamba: SeaweedFS, Kubernetes, Helm, actionlint)
	./loadtest/install-peers $(S3)
	$(call with,npm,cd querier/ui && { [ node_modules/.bin/playwright -nt package-lock.json ] || npm ci; })

lint: peers ## rustfmt, Clippy, rustdoc, Ruff, mypy, tsc, Biome, ShellCheck and actionlint
	$(CARGO) fmt --all --check
	$(CARGO) clippy --all-targets --features narthex-fuzz/server --locked -- -D warnings
	RUSTDOCFLAGS=-Dwarnings $(CARGO) doc --no-deps --features narthex-fuzz/server --locked
	$(call with,ruff,ruff check --no-cache loadtest/manual && ruff format --no-cache --check loadtest/manual)
	$(call with,mypy,mypy --strict --cache-dir $(TARGET)/mypy loadtest/manual)
	$(call with,npm,cd querier/ui && npm run check)
	$(call with,shellcheck,grep -rlE --exclude-dir=node_modules --exclude-dir=test-results '^#!/.*(bash|/sh)$$' .ci deploy fuzz ingest loadtest proto querier receiver storage tests | xargs shellcheck)
	$(call with,actionlint,actionlint .github/workflows/*.yml)

deny: ## licences, banned crates and sources of the dependencies, and advisories where their database is reachable
	CARGO=$(CARGO) ./loadtest/check-dependencies $(TOOLS)

api: ## the public Rust items of every release still exist, by cargo-semver-checks (a quarter of an hour at first)
	CARGO=$(CARGO) ./loadtest/check-api $(TOOLS) $(abspath $(TARGET)/api) $(RELEASES)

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
	$(call with,mdbook,./loadtest/manual/build_site.py $(TARGET)/site)

guides: peers ## run the commands of the guide, or with SCENARIOS=NAME those of one scenario
	$(CARGO) test --locked --no-run
	$(call with,jq openssl prometheus promtool prometheus-alertmanager victoria-metrics vmctl influxd,./loadtest/manual/run_guides.py $(TARGET)/debug/narthex $(SCENARIOS))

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

chart: peers ## only the test of the Helm chart on a real control plane (root; three minutes)
	$(CARGO) test --locked --test suite kubernetes::the_chart -- --include-ignored

# Debug builds leave the UI out by default.
test test-release ui guides: export NARTHEX_UI ?= $(if $(shell command -v npm),required,off)
ui: peers ## the unit and browser tests of the web UI (needs npm and Chromium)
	$(CARGO) test --locked --no-run
	$(call with,npm chromium,cd querier/ui && NARTHEX_BIN=$(abspath $(TARGET)/debug/narthex) npm test)

cluster: peers ## the long forms of the ring's tests: fifty kills, long stops, under full load (about an hour)
	$(CARGO) test --release --test e2e cluster:: -- --include-ignored --skip upgrade:: --skip outages:: --skip rehearsal:: --nocapture --test-threads 1

upgrade: ## a rolling upgrade under load from the latest release (or RELEASED=COMMIT), which is built from the Git history
	mkdir -p $(TARGET)/released/$(RELEASED) && git archive $(RELEASED) | tar -x -C $(TARGET)/released/$(RELEASED)
	cd $(TARGET)/released/$(RELEASED) && $(CARGO) build --release --locked -p node --target-dir target
	NARTHEX_RELEASED_BIN=$(abspath $(TARGET)/released/$(RELEASED)/target/release/narthex) \
		$(CARGO) test --release --test e2e cluster::upgrade:: -- --include-ignored --nocapture

compose: ## both stacks of deploy/compose under Docker or podman, with a receiver killed under load (root; builds images where no registry is reachable)
	./deploy/compose/try

s3s: ## install s3s-fs, a third S3 server for the tests of buckets; not part of `make test`, since it takes minutes to build
	$(CARGO) install s3s-fs --version 0.14.1 --features binary --locked --root $(S3)

buckets: peers ## SeaweedFS, moto, Azurite and fake-gcs-server (needs npm and Go), faults, and what starts and queries over large blocks cost (minutes)
	hash azurite-blob 2>/dev/null || npm install --global --prefix $(S3) azurite@3.35.0
	hash fake-gcs-server 2>/dev/null || GOBIN=$(S3)/bin go install github.com/fsouza/fake-gcs-server@v1.56.1
	$(CARGO) test --release -p node --test suite bucket:: -- --include-ignored --skip garage --skip s3s --nocapture --test-threads 1

compaction: build ## CPU and memory of `narthex compact` beside Thanos's compactor (NARTHEX_PEERS names a folder with thanos; minutes, 15 GB of disk)
	$(CARGO) run --release -p loadtest --example compaction -- $(NARTHEX_PEERS)/thanos

graphs: build ## CPU of 30-day and one-year graphs beside VictoriaMetrics (a newer one below NARTHEX_PEERS, or Debian's; minutes, 5 GB of disk; GRAPHS=--raw runs only the raw year and uneven samples)
	$(CARGO) run --release -p loadtest --example graphs -- $(GRAPHS)

protocols: build ## CPU and memory of OTLP and text ingestion beside VictoriaMetrics (a newer one below NARTHEX_PEERS; minutes)
	$(CARGO) run --release -p loadtest --example protocols

dashboard: build ## CPU of refreshing a 24-hour dashboard with the result cache, relative to its first load (two minutes)
	$(CARGO) run --release -p loadtest --example dashboard

usage: ## what the advice on unused metrics saves, and what tracking costs (DASHBOARD is the absolute path of Grafana's Node Exporter Full; five minutes)
	$(CARGO) test --release --test e2e usage:: -- --ignored --nocapture --test-threads 1

panels: build ## CPU of 22 dashboard queries on one node, a ring and a restarted ring, beside VictoriaMetrics (ten minutes)
	$(CARGO) run --release -p loadtest -- compare --dashboards --snappy patched --jitter 33 --churn 0.1

cold: build ## time and requests of cold queries over a bucket with 30 ms of latency, beside the Thanos in NARTHEX_PEERS (five minutes)
	$(CARGO) run --release -p loadtest -- compare --bucket --series 600000 --thanos $(NARTHEX_PEERS)/thanos

rules: build ## CPU and memory of 1,000 rules over 100,000 series beside Prometheus (PROMETHEUS names another than Debian's; ten minutes)
	$(CARGO) run --release -p loadtest --example rules -- $(PROMETHEUS)

repair: build ## CPU and memory of restoring a lost disk's redundancy, relative to ingestion at three copies (two minutes)
	$(CARGO) run --release -p loadtest --example repair

ring: build ## what each member costs in a ring of 24, relative to a ring of six (needs namespaces; a quarter of an hour)
	$(CARGO) build --release -p loadtest --example ring
	./loadtest/isolated $(TARGET)/release/examples/ring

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

differential: ## thousands of generated queries to Narthex and to two versions of Prometheus (NARTHEX_PEERS names a folder with prometheus-3.14)
	$(CARGO) test --release --test e2e differential::thousands -- --ignored --nocapture --test-threads 1

interop: peers ## Narthex with real Thanos components (NARTHEX_PEERS names a folder with thanos and prometheus-3.14; see docs/reference/thanos.md)
	$(CARGO) test --release --test e2e interop:: -- --include-ignored --test-threads 2

fuzz: ## hundreds of thousands of mutated queries; with cargo-fuzz, also five minutes of coverage-guided fuzzing
	NARTHEX_SEEDS=$${NARTHEX_SEEDS:-40} $(CARGO) test --release -p promql --test suite anything::
	if command -v cargo-fuzz >/dev/null; then ./fuzz/run query -max_total_time=300 -max_len=400 -timeout=20; fi

parsers: ## coverage-guided fuzzing of the parsers of network and disk bytes, ten minutes each (needs cargo-fuzz; two hours)
	for target in snappy write request_line messages wal index chunk column shard template; do \
		./fuzz/run $$target -max_total_time=600 -timeout=20 -print_final_stats=1 || exit 1; done

soak: build ## a whole cluster through 60 block cycles; fails on a lost sample or on growing memory, descriptors or disk (needs libfaketime; an hour)
	$(CARGO) run --release -p loadtest --example soak

rehearsal: peers ## a Prometheus HA pair pushes to six members through restarts, stalls, scaling and rollouts; fails on a dropped sample or a failed query (a quarter of an hour)
	$(CARGO) test --release --test e2e cluster::rehearsal::ordinary_operation_at -- --ignored --nocapture

overload: peers build ## a quiet tenant beside one that explodes a label, floods a backlog and reads heavily, on a ring with 512 MiB per node (15 minutes)
	$(CARGO) run --release -p loadtest --example overload

scale: build ## memory of 10,000 connected senders, and CPU per sample at ten million series (five minutes, 16 GiB of memory)
	$(CARGO) run --release -p loadtest --example scale

sim: ## 1,000 seeds of the cluster simulation (an hour on two cores); with SEED=N, that seed with its log
ifdef SEED
	NARTHEX_SEED=$(SEED) NARTHEX_SIM_LOG=$${NARTHEX_SIM_LOG:-info,openraft=warn} \
		$(CARGO) test --release -p sim --test simulation -- --exact one_seed --ignored --nocapture
else
	NARTHEX_SEEDS=$${NARTHEX_SEEDS:-1000} $(CARGO) test --release -p sim --test simulation -- --nocapture
endif

outages: peers ## six members lose the bucket for ten minutes and then a zone, while alerts must arrive (a quarter of an hour)
	$(CARGO) test --release --test e2e cluster::outages::alerts_arrive_after -- --ignored --nocapture

alerts: ## causes the fault of each shipped alert and sees it fire; with THANOS_ALERTS=FILE, the Thanos mixin's too (needs strace, libfaketime, namespaces; ten minutes)
	$(CARGO) test --release --test e2e --no-run
	./loadtest/isolated $(CARGO) test --offline --release --test e2e alerts:: -- --include-ignored --nocapture --test-threads 5

rules-differential: ## ten seeds of generated rule groups on Narthex and Prometheus (eight minutes)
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
