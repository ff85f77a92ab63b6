# `make` or `make help` lists the targets.
.DEFAULT_GOAL := help
SHELL := /bin/sh
PG_MAJOR ?= 17
DEMO ?= production
export PG_MAJOR

.PHONY: help deb image images stores demo demo-down test features bench chaos kubelet release-image sim planted archive fmt lint settings book binary

help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-13s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

binary: ## Build the release binary, target/release/howdah, for any Linux with glibc 2.31 or later; PROFILE=published builds the smaller target/published/howdah
	@older=$$(docker/glibc.sh $(FOR_IMAGE)) && HOWDAH_GLIBC="$$older" cargo build --profile $(or $(PROFILE),release) --locked --bin howdah

deb: binary ## Build a Debian package of the release binary
	@debian/build.sh

# The PostgreSQL layers of the image are mostly downloaded, so they are built while the compiler runs.
image: ## Build the image howdah:pg<major>; PG_MAJOR=13 to 19 (default 17); PG_OLDER="13 15" adds older versions for an upgrade
	@docker/image.sh postgresql >/dev/null & $(MAKE) --no-print-directory binary FOR_IMAGE=$(PG_MAJOR) || { wait; exit 1; }; wait
	@docker/image.sh howdah

images: image
	@docker/image.sh etcd
	@docker/image.sh haproxy

stores: ## Build the Consul, ZooKeeper and Kubernetes servers, for bench
	@docker/image.sh consul
	@docker/image.sh zookeeper
	@tests/support/install/kubernetes.sh

demo: ## Start the cluster of compose.yaml from a debug build; DEMO=consul, etcd, etcd2, exhibitor, kubernetes, raft or zookeeper selects a file in compose/
	@docker/demo.sh check $(DEMO)
	@docker/demo-images.sh $(DEMO) howdah-demo:pg$(PG_MAJOR)
	@HOWDAH_IMAGE=howdah-demo:pg$(PG_MAJOR) docker/demo.sh up $(DEMO)

demo-down: ## Remove the demo and its data
	@docker/demo.sh down $(DEMO)

test: ## Run the tests that need only Rust, and failovers on loopback; ALL=1 runs every suite, SUITE=loopback-agent one, ONLY=failures:: some of its tests
	@tests/run.sh $(if $(ALL),all,$(or $(SUITE),quick)) $(ONLY)

sim: ## Simulate SEEDS histories (default 10000)
	@HOWDAH_SIM_SEEDS=$(or $(SEEDS),10000) cargo test --locked --package howdah-sim

planted: ## Put faults that were fixed back in, one at a time, and check that the tests find each; ONLY=NAME selects some
	@tests/support/planted.sh $(ONLY)

archive: ## Restore offered targets after random backups, restores and failovers; SEEDS=N runs N histories (default 40), SEED=N one, EVERYTHING=1 tries every target
	@HOWDAH_ARCHIVE_SEEDS=$(or $(SEEDS),$(if $(SEED),1,40)) HOWDAH_ARCHIVE_SEED=$(SEED) HOWDAH_ARCHIVE_EVERYTHING=$(EVERYTHING) \
		NEXTEST_PROFILE=long tests/run.sh containers-archive --no-capture whatever_is_offered

features: ## Run the unit tests of the stores and the host, and the store's cases, with each store built alone, and with no store
	@tests/support/install/kubernetes.sh >/dev/null
	@for store in consul etcd etcd3 kubernetes raft zookeeper ""; do \
		echo "with the feature \"$$store\" alone"; \
		cargo test --locked --quiet --package howdah --package howdah-stores --no-default-features --features "$$store" --lib --test containers-dcs || exit 1; \
	done

chaos: binary ## Inject random faults into a cluster for MINUTES (default 10) and print a table; CLUSTER=production, overload or etcd runs only that one, SEED=N repeats the faults
	@BINARY=target/release/howdah HOWDAH_CHAOS_MINUTES=$(or $(MINUTES),10) HOWDAH_CHAOS_SEED=$(SEED) \
		NEXTEST_PROFILE=long tests/run.sh containers-chaos --no-capture $(CLUSTER)

kubelet: binary ## Test the manifests on real Kubernetes nodes, with faults in the leader's pod and node; RUNS=N repeats the faults
	@BINARY=target/release/howdah NEXTEST_PROFILE=long tests/run.sh containers-kubelet --no-capture

release-image: ## Test that `docker compose up` compiles and starts the image from a checkout
	@NEXTEST_PROFILE=long tests/run.sh containers-e2e compose::the_image_is_built

# The images that take longest to build are built only if a selected part needs them.
bench: $(if $(IMAGE),,image) ## Measure failover, size and speed; ONLY=patroni,router selects parts, FEATURES=backups those of ONLY=ratios, IMAGE=NAME another image, CLIENT=dev a debug build of the client
	@docker/image.sh etcd && docker/image.sh haproxy
	@case ",$(ONLY)," in ,,|*,lease,*|*,requests,*) $(MAKE) --no-print-directory stores ;; esac
	@case ",$(ONLY)," in ,,|*,images,*) $(MAKE) --no-print-directory binary && for major in 13 15 18; do PG_MAJOR=$$major docker/image.sh howdah || exit 1; done ;; esac
	@case ",$(ONLY)," in ,,|*,patroni,*) tests/support/install/python.sh patroni && docker/image.sh patroni ;; esac
	@case ",$(ONLY)," in *,move,*) $(MAKE) --no-print-directory binary && PG_MAJOR=15 docker/image.sh howdah ;; esac
	@case ",$(ONLY)," in ,,|*,upgrade,*|*,ratios,*) $(MAKE) --no-print-directory binary && PG_MAJOR=15 docker/image.sh howdah && PG_OLDER=15 docker/image.sh howdah howdah:pg17-upgrade ;; esac
	@case ",$(ONLY)," in ,,|*,ratios,*) tests/support/install/python.sh s3 && tests/support/install/last-release.sh release >/dev/null ;; esac
	@HOWDAH_IMAGE=$(IMAGE) ONLY=$(ONLY) cargo bench --profile $(or $(CLIENT),fast) --bench cluster

settings: ## Regenerate the table of variables in docs/settings.md
	@HOWDAH_UPDATE=1 cargo test --quiet --test rust-tidy the_settings_page_has

book: ## Build the manual in target/book, and check its links
	@docs/book.sh

fmt: ## Format the code
	@cargo fmt --all

lint: ## Check the formatting, the scripts, the dependencies and the book, run clippy, and compile with fewer stores
	@cargo fmt --all --check
	@tests/support/lint/scripts.sh
	@tests/support/lint/dependencies.sh
	@docs/book.sh
	@cargo clippy --all-targets --locked -- -D warnings
	@cargo clippy --test 'loopback-*' --test 'containers-*' --locked -- -D warnings
	@tests/support/lint/features.sh
