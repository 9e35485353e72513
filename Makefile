# Each recipe is a command that you can also run directly. `make help` lists the targets.

.PHONY: build help run check t quick test soak bench bench-micro lint references docs sim sim-copies install uninstall

# Builds the daemon and the libraries for `make install`.
build:
	bash scripts/build.sh

help:
	@sed -n 's/^#: //p' $(MAKEFILE_LIST)

#: make             build the daemon and the libraries in release mode
#: make install     install the build; variables: PREFIX (/usr/local), LIBDIR, INCLUDEDIR, SYSCONFDIR, DESTDIR
#: make uninstall   remove the installed files, except for a modified configuration
#: make deb         build Debian packages into dist/; likewise `wheel`, `sdist` and `crates`; `image` builds a Docker image
#: make run         serve ./corering-data on 127.0.0.1:6380, with the release build if it exists, else one that builds sooner
#: make check       check formatting and lints of uncommitted changes, or of changes since BASE=main~3
#: make t           test one crate: P=engine; optional name filter F=torn and test binary T=lib|sim|real|all
#: make quick       test the engine, daemon and C library, skipping slow tests; run it before each commit
#: make test        build and run all tests; installs their dependencies with apt-get, or lists the missing ones
#: make soak        run the long tests, then new seeds for MINUTES=60; PARTS="upgrade growth" selects from scripts/soak.sh
#: make lint        check formatting and lints of the whole repository
#: make references  regenerate include/corering.h and docs/{commands,settings,metrics}.md from the code
#: make docs        generate the API reference for C, C++, Python and Rust as web pages
#: make sim         run the deterministic simulation of the engine on all cores: SEEDS=0..2000
#: make sim-copies  simulate a three-node cluster: SEEDS=0..100000; COURSE=joining::empty selects another test
#: make bench       benchmark against other engines: SIZE=full WORKLOADS="put_durable_1 server" RESUME=1
#: make bench-micro run microbenchmarks of each step of a put and a get
#: make fuzz        run coverage-guided fuzzing of every decoder, for SECONDS=60 each

run:
	bash scripts/run.sh

check:
	bash scripts/dev.sh check

t:
	bash scripts/dev.sh t '$(P)' '$(F)' '$(T)'

quick:
	bash scripts/dev.sh quick

test:
	bash scripts/test.sh

MINUTES ?= 60
soak:
	bash scripts/soak.sh $(MINUTES) $(PARTS)

SIZE ?= quick
bench:
	bash scripts/bench.sh $(SIZE) $(if $(RESUME),--resume) $(WORKLOADS)

bench-micro:
	cargo bench -p corering-benches

SEEDS ?= 0..2000
sim:
	cargo run --release -p corering-sim -- run $(SEEDS)

COURSE ?= acknowledged_writes_survive_one_failover
sim-copies:
	SIM_SEEDS=$(SEEDS) cargo test --release -p corering-engine --test sim -- --nocapture $(COURSE)

lint:
	bash scripts/lint.sh

references:
	CORERING_BLESS=1 bash scripts/cargo.sh test "corering corering-ffi" --test all --test anchor the_committed

docs:
	bash scripts/docs.sh

-include mk/install.mk mk/fuzz.mk mk/package.mk
