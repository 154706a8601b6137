# SPDX-License-Identifier: GPL-2.0-or-later
# The commands of this project. Each is a script in scripts/; all state goes to one folder, build/ (or QBR_BUILD).

top := $(patsubst %/,%,$(dir $(abspath $(lastword $(MAKEFILE_LIST)))))
$(if $(word 2,$(top)),$(error The path of this checkout has a space. Move the checkout to a path without one))

# Variables given on make's command line or in the environment reach the scripts.
$(foreach v,QEMU BUILTIN SYSTEM QEMU_SOURCE GLUSTER_SOURCE DRIVER STEPS VERSION $(filter QBR_%,$(.VARIABLES)),$(if $(value $v),$(eval export $v)))

commands := demo check lint check-extra quick check-all differential modules qemu servers servers-stop bench deb audit release clean

.PHONY: help $(commands)

help:
	@echo 'make demo          set up everything, start private servers, show real disk images going through our drivers'
	@echo 'make check         the unit tests, the C ABI, and each driver with real servers in the QEMU of Debian'
	@echo '                   QEMU=FOLDER: only build that source of QEMU with our drivers, and test it'
	@echo 'make lint          the formatters, the linters and rustdoc'
	@echo 'make check-extra   sanitizers, model checks, the tests of the scripts, and the QEMU and servers of Debian 13'
	@echo 'make quick         the parts of those three that need no root, no servers and no release archive'
	@echo 'make check-all     every test, with the release archive, in the supported QEMUs and servers; over 4 hours of CPU time'
	@echo '                   For all five, DRIVER=rbd: one driver; STEPS="NAME ...": these steps (STEPS=list names them, STEPS=failed'
	@echo '                   repeats). The last line is "N passed, N failed" (and ", N skipped"). Several of them, as in'
	@echo '                   make check lint, are one run'
	@echo 'make differential  an hour of random scenarios, with the C drivers as the judge; DRIVER=rbd, QBR_MINUTES=10'
	@echo 'make modules       build the drop-in modules and their loader for the installed distribution QEMU into build/modules/'
	@echo 'make qemu          build a QEMU with our drivers into build/qemu-VERSION/'
	@echo '                   QEMU=7.2, 10.0 (default), 10.2 or 11.1; BUILTIN=1: without modules, into build/qemu-VERSION-builtin/;'
	@echo '                   SYSTEM=1: with qemu-system-x86_64; STOCK=1: with the C drivers of QEMU, for comparisons'
	@echo 'make servers       start private servers under build/; use it as: eval "$$(make -s servers)"'
	@echo '                   Only on a host without untrusted users (SECURITY.md)'
	@echo 'make servers-stop  stop them'
	@echo 'make bench         compare with the C drivers and the bare library, into build/bench/DRIVER/; BENCH_DRIVER=quorum: that one only'
	@echo 'make deb           Debian packages for the QEMU of Debian 12 and 13, with their source and dbgsym packages, into build/deb/'
	@echo '                   Only the source package, without root: scripts/dsc.sh DIRECTORY'
	@echo '                   For many hosts: scripts/repository.sh KEY DIRECTORY SUITE... (docs/install.md)'
	@echo 'make audit         check the licences and security advisories of the crates; needs cargo-deny, or the newest Rust'
	@echo 'make release       VERSION=X.Y.Z: make check-all, then commit the version and the changelog (CONTRIBUTING.md)'
	@echo 'make clean         stop the private servers, and remove build/ with all that is in it'
	@echo 'make help          this table'
	@echo
	@echo 'They run on Debian 12 and 13, from any folder (make -C FOLDER), twice in a row, and install what they need. What'
	@echo 'stays is in build/ (or the new or empty directory that QBR_BUILD names). Other variables: CONTRIBUTING.md.'
	@echo
	@echo 'Rights: demo, differential, servers, bench and deb need root, or sudo, and mount file systems; a container may do so with'
	@echo '--privileged. In an ordinary container, demo and check run all but Gluster. quick, lint, modules and qemu need root only to'
	@echo 'install packages. The three checks skip what cannot run, say why, and succeed if all that ran has passed.'
	@echo
	@echo 'On other distributions, demo and all tests run in a private Debian tree, so they need root and mounts. With'
	@echo 'QBR_NO_INSTALL=1, make quick uses the installed tools instead.'

# Commands of tests that are named together are one run, so that their steps share the processors.
tiers := $(sort $(filter quick check lint check-extra check-all,$(MAKECMDGOALS)))
further := $(filter-out $(firstword $(tiers)),$(tiers))

$(filter-out $(further),$(commands)):
	@'$(top)/scripts/$@.sh' $(if $(filter $@,$(tiers)),$(further))

$(further): $(firstword $(tiers))
	@:
