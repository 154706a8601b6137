#!/bin/sh
# SPDX-License-Identifier: GPL-2.0-or-later
# Starts the secondary VM of COLO, with its monitor on standard input. See docs/replication.md.
#
# Usage: qemu-block-rs run secondary.sh DIRECTORY PRIMARY-IP
set -eu
imagefolder=$1
primary_ip=$2

qemu-system-x86_64 -enable-kvm -cpu qemu64,kvmclock=on -m 512 -smp 1 -qmp stdio \
   -device piix3-usb-uhci -device usb-tablet -name secondary \
   -netdev tap,id=hn0,vhost=off,helper=/usr/lib/qemu/qemu-bridge-helper \
   -device rtl8139,id=e0,netdev=hn0 \
   -chardev socket,id=red0,host="$primary_ip",port=9003,reconnect-ms=1000 \
   -chardev socket,id=red1,host="$primary_ip",port=9004,reconnect-ms=1000 \
   -object filter-redirector,id=f1,netdev=hn0,queue=tx,indev=red0 \
   -object filter-redirector,id=f2,netdev=hn0,queue=rx,outdev=red1 \
   -object filter-rewriter,id=rew0,netdev=hn0,queue=all \
   -drive if=none,id=parent0,file.filename="$imagefolder"/primary.qcow2,driver=qcow2 \
   -drive if=none,id=childs0,driver=replication,mode=secondary,file.driver=qcow2,\
top-id=colo-disk0,file.file.filename="$imagefolder"/secondary-active.qcow2,\
file.backing.driver=qcow2,file.backing.file.filename="$imagefolder"/secondary-hidden.qcow2,\
file.backing.backing=parent0 \
   -drive if=ide,id=colo-disk0,driver=quorum,read-pattern=fifo,vote-threshold=1,\
children.0=childs0 \
   -incoming tcp:0.0.0.0:9998
