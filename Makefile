# Thin: each line is a command one could type. `make help` tells what there is.

.PHONY: build help run check t quick test soak bench bench-micro lint references sim sim-copies install uninstall

# The daemon and the libraries, for `make install`.
build:
	bash scripts/build.sh

help:
	@sed -n 's/^#: //p' $(MAKEFILE_LIST)

#: make             build the daemon and the libraries, optimised as released; some ten minutes the first time
#: make install     install what was built: PREFIX (/usr/local), LIBDIR, INCLUDEDIR, SYSCONFDIR, DESTDIR
#: make uninstall   remove that again, but for the configuration
#: make run         serve ./corering-data on 127.0.0.1:6380: the release build if there is one, else one without LTO
#: make check       format and lints of what is not committed, or of what differs from BASE=main~3
#: make t           the tests of one crate: P=engine, with a filter F=torn, of one program T=lib|sim|real|all
#: make quick       the tests of engine, daemon and C library without the slow ones; before each commit
#: make test        build and run all tests; installs by apt-get what they need, or says what is missing
#: make soak        the README from a fresh clone, then new seeds, fuzzing and failovers for MINUTES=60
#: make lint        format and lints of everything
#: make references  write what is made from the code anew: include/corering.h, docs/commands.md, docs/settings.md
#: make sim         the engine in the simulation, on all cores: SEEDS=0..20000
#: make sim-copies  three machines in the simulation: SEEDS=0..100000, COURSE=joining::empty for another test of it
#: make bench       beside other engines: SIZE=full WORKLOADS="put_durable_1 server" RESUME=1
#: make bench-micro each step of a put and a get
#: make fuzz        every decoder guided by coverage: SECONDS=60 each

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
	bash scripts/soak.sh $(MINUTES)

SIZE ?= quick
bench:
	bash scripts/bench.sh $(SIZE) $(if $(RESUME),--resume) $(WORKLOADS)

bench-micro:
	cargo bench -p corering-benches

SEEDS ?= 0..2000
sim:
	cargo run --release -p corering-sim -- run $(SEEDS)

COURSE ?= the_loss_of_one_leader
sim-copies:
	SIM_SEEDS=$(SEEDS) cargo test --release -p corering-engine --test sim -- --nocapture $(COURSE)

lint:
	bash scripts/lint.sh

references:
	CORERING_BLESS=1 bash scripts/cargo.sh test "corering corering-ffi" --test all --test anchor the_committed

-include mk/install.mk mk/fuzz.mk
