# `make install` and `make uninstall`: the daemon and its unit, the libraries with pkg-config and CMake files, licences and docs.
# PREFIX, LIBDIR, INCLUDEDIR, SYSCONFDIR and DESTDIR as usual: make install PREFIX=/usr LIBDIR=/usr/lib/x86_64-linux-gnu DESTDIR=/tmp/stage

PREFIX ?= /usr/local
LIBDIR ?= $(PREFIX)/lib
INCLUDEDIR ?= $(PREFIX)/include
# /etc for a system-wide installation, otherwise under the prefix.
SYSCONFDIR ?= $(if $(filter /usr /usr/local,$(PREFIX)),/etc,$(PREFIX)/etc)

.PHONY: install uninstall
# Exported only to these targets: tests started by `make test` set their own values.
install uninstall: export PREFIX := $(PREFIX)
install uninstall: export LIBDIR := $(LIBDIR)
install uninstall: export INCLUDEDIR := $(INCLUDEDIR)
install uninstall: export SYSCONFDIR := $(SYSCONFDIR)
install uninstall: export DESTDIR := $(DESTDIR)

install:
	sh scripts/install.sh install

uninstall:
	sh scripts/install.sh uninstall
