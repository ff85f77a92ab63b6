# `make` or `make help` lists what there is.
.DEFAULT_GOAL := help
SHELL := /bin/sh
PG_MAJOR ?= 17
DEMO ?= raft
export PG_MAJOR

.PHONY: help deb image images stores demo demo-down test features bench chaos kubelet sim archive fmt lint readme binary

help: ## This list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-10s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

binary: ## The release binary, target/release/howdah
	@older=$$(docker/glibc.sh) && HOWDAH_GLIBC="$$older" cargo build --release --locked --bin howdah

deb: binary ## A Debian package of it, for hosts
	@debian/build.sh

# The last minutes of the compilation are one processor's work: what lies below the program is made meanwhile.
image: ## The image howdah:pg$(PG_MAJOR); PG_MAJOR=13, 15, 17 (default), 18 or 19; PG_OLDER="13 15" adds programs for an upgrade
	@docker/image.sh postgresql >/dev/null & $(MAKE) --no-print-directory binary || { wait; exit 1; }; wait
	@docker/image.sh howdah

images: image
	@docker/image.sh etcd
	@docker/image.sh haproxy

stores: ## The servers of the other stores, for bench
	@docker/image.sh consul
	@docker/image.sh zookeeper
	@tests/dcs/kubernetes.sh

demo: ## Three members and a router on this machine; DEMO=consul, etcd, etcd2, exhibitor, kubernetes or zookeeper for another store
	@case $(DEMO) in consul|etcd|zookeeper) docker/image.sh $(DEMO) ;; etcd2) docker/image.sh etcd ;; exhibitor) docker/image.sh zookeeper; docker/image.sh haproxy ;; kubernetes) docker/image.sh control-plane ;; esac
	@docker/image.sh postgresql >/dev/null & docker/debug.sh || { wait; exit 1; }; wait
	@BINARY=target/debug/howdah docker/image.sh howdah howdah-demo:pg$(PG_MAJOR)
	@HOWDAH_IMAGE=howdah-demo:pg$(PG_MAJOR) docker/demo.sh up $(DEMO)

demo-down: ## Removes the demo with its data
	@docker/demo.sh down $(DEMO)

test: ## What a change is most likely to break; CI=true for every tier but kubelet, ALL=1 for all their tests
	@tests/run.sh

sim: ## The simulator alone; SEEDS=N for more histories
	@HOWDAH_SIM_SEEDS=$(SEEDS) cargo test --locked --profile sim --package howdah-sim

archive: ## Histories of backups, restores and failovers, and whether all that is offered can be restored; SEEDS=N for more, SEED=N for one
	@TIERS=archive FOLLOW=1 HOWDAH_ARCHIVE_SEEDS=$(SEEDS) HOWDAH_ARCHIVE_SEED=$(SEED) tests/run.sh

features: ## The tests of the crate and of its store, for each store built alone and for none
	@tests/dcs/kubernetes.sh >/dev/null
	@for store in consul etcd etcd3 kubernetes raft zookeeper node; do \
		echo "with the feature \"$$store\" alone"; \
		cargo test --locked --quiet --no-default-features --features "$$store" --lib --test dcs || exit 1; \
	done

chaos: binary ## Harms a cluster at random for MINUTES (10), SEED=N as in an earlier run; ends with a table
	@BINARY=target/release/howdah TIERS=chaos FOLLOW=1 HOWDAH_CHAOS_MINUTES=$(or $(MINUTES),10) HOWDAH_CHAOS_SEED=$(SEED) tests/run.sh

kubelet: binary ## The manifests on real Kubernetes nodes, while the leader's pod and node are harmed; RUNS=N repeats that
	@BINARY=target/release/howdah TIERS=kubelet FOLLOW=1 tests/run.sh

# What only some parts need takes longest to make.
bench: images ## Measures failover, size and speed; ONLY=takeover,router for parts, IMAGE=NAME for another image
	@case ",$(ONLY)," in ,,|*,lease,*|*,requests,*) $(MAKE) --no-print-directory stores ;; esac
	@case ",$(ONLY)," in ,,|*,images,*) for major in 13 15 18; do PG_MAJOR=$$major docker/image.sh howdah || exit 1; done ;; esac
	@case ",$(ONLY)," in ,,|*,upgrade,*) PG_MAJOR=15 docker/image.sh howdah && PG_OLDER=15 docker/image.sh howdah howdah:pg17-upgrade ;; esac
	@HOWDAH_IMAGE=$(IMAGE) ONLY=$(ONLY) cargo bench --profile fast --bench cluster

readme: ## Writes the table of variables into docs/settings.md
	@HOWDAH_UPDATE=1 cargo test --quiet --test tidy the_settings_page_has

fmt: ## Formats the code
	@cargo fmt

lint: ## What the tests ask of form: formatting and clippy
	@cargo fmt --check
	@cargo clippy --all-targets --locked -- -D warnings
