# Installs the C library, its header and pkg-config file, and the program `grapevine`:
#
#     make -C bindings/c && sudo make -C bindings/c install BUILD=    # under /usr/local; root needs no toolchain
#     make -C bindings/c install PREFIX=$HOME/.local
#     make -C bindings/c deb                            # a Debian package, in target/
#
# It takes a Rust toolchain. PROFILE=dev builds faster; the result is larger and slower.

PREFIX ?= /usr/local
LIBDIR ?= $(PREFIX)/lib
DESTDIR ?=
PROFILE ?= release
BUILD ?= build

version := $(shell sed -n 's/^version = "\(.*\)"/\1/p' ../../Cargo.toml | head -n 1)
target := $(or $(CARGO_TARGET_DIR),$(CURDIR)/../../target)/install
built := $(target)/$(if $(filter dev,$(PROFILE)),debug,$(PROFILE))
root := $(DESTDIR)$(abspath $(PREFIX))
lib := $(DESTDIR)$(abspath $(LIBDIR))
# The code of a small daemon should stay small.
small := CARGO_PROFILE_RELEASE_OPT_LEVEL=s CARGO_PROFILE_RELEASE_LTO=true \
	CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1 CARGO_PROFILE_RELEASE_STRIP=true

.PHONY: build install deb
build:
	$(small) cargo build --profile $(PROFILE) --target-dir $(target) -p grapevine-c -p grapevine-cli

install: $(BUILD)
	install -D -m 755 $(built)/grapevine $(root)/bin/grapevine
	install -D -m 644 grapevine.h $(root)/include/grapevine.h
	install -D -m 644 $(built)/libgrapevine.a $(lib)/libgrapevine.a
	install -D -m 755 $(built)/libgrapevine.so $(lib)/libgrapevine.so.$(version)
	ln -sf libgrapevine.so.$(version) $(lib)/libgrapevine.so.0
	ln -sf libgrapevine.so.0 $(lib)/libgrapevine.so
	install -d $(lib)/pkgconfig
	sed 's|@PREFIX@|$(abspath $(PREFIX))|; s|@LIBDIR@|$(abspath $(LIBDIR))|; s|@VERSION@|$(version)|' \
		grapevine.pc.in > $(lib)/pkgconfig/grapevine.pc
	chmod 644 $(lib)/pkgconfig/grapevine.pc
	@if [ -z "$(DESTDIR)" ] && [ "$$(id -u)" = 0 ] && command -v ldconfig > /dev/null; then ldconfig; fi

deb:
	../../packaging/debian/build $(version) $(PROFILE) $(target)
