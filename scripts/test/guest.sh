#!/usr/bin/env bash
# SPDX-License-Identifier: GPL-2.0-or-later
# A small Linux guest of Debian's kernel and busybox, for tests that boot a virtual machine.
#
# Usage: guest.sh SUITE        (after scripts/servers/root.sh create SUITE)
# Leaves vmlinuz, initrd and disk.raw, a disk of 64 MiB with an ext4 file system, in build/guest-SUITE and
# prints that folder.
#
# The guest checks the files of its disk. On its first start it then writes more files, says "guest: files are
# written", and goes on writing until it is killed. On the next one it checks those files, too, says "guest:
# files are whole", and switches itself off.
#
# With "rbd=1" on the kernel's command line it maps an image instead, which the first line of its first disk
# names in the form of /sys/bus/rbd/add. It copies the image to its second disk, and says "guest: the image is
# copied". It needs QEMU's user network.
#
# With "address=ADDRESS/BITS" it serves port 7000 instead. For a line with a number it writes a file, flushes
# it, and answers the number. For "list" it reads its disk again, and answers the numbers of its files.
set -euo pipefail
# shellcheck source=scripts/lib.sh
source "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"

suite=${1:-}
need_tree_name "$suite"
need_root "$@"
folder=$QBR_BUILD/guest-$suite
take_lock "guest-$suite"
if [[ -f $folder/.complete && ! ${BASH_SOURCE[0]} -nt $folder/.complete ]]; then
    echo "$folder"
    exit
fi
step "making a small guest of Debian $suite"
rm -rf "$folder"
mkdir -p "$folder"
cat > "$folder/init" << 'END'
#!/bin/busybox sh
# In the initrd: finds the disk, and goes on there.
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
while read -r module; do insmod "/modules/$module"; done < /modules/order
until [ -b /dev/vda ]; do sleep 0.1; done
if [ -n "$rbd" ]; then
    mount -t sysfs sys /sys
    cat /modules/net-order /modules/rbd-order | while read -r module; do insmod "/modules/$module"; done
    # The cluster is on the host's loopback. The guest's own stays down.
    echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet
    ip address add 10.0.2.15/24 dev eth0
    ip link set eth0 up
    ip route add default via 10.0.2.2
    head -n 1 /dev/vda > /sys/bus/rbd/add_single_major &&
        dd if=/dev/rbd0 of=/dev/vdb bs=1M conv=fsync && echo "guest: the image is copied"
    poweroff -f
fi
mount -t ext4 /dev/vda /disk || echo "guest: the disk can't be mounted"
if [ -n "$address" ]; then
    while read -r module; do insmod "/modules/$module"; done < /modules/net-order
    ip address add "$address" dev eth0
    ip link set eth0 up
    cd /disk && mkdir -p numbers && exec nc -ll -p 7000 -e /serve
fi
exec switch_root /disk /init
END
cat > "$folder/serve" << 'END'
#!/bin/busybox sh
while read -r line; do
    if [ "$line" = list ]; then
        echo 3 > /proc/sys/vm/drop_caches
        sha256sum -c sums > /dev/null && echo $(cat numbers/*) || echo damaged
    else
        echo "$line" > "numbers/$line" && sync && echo "$line"
    fi
done
END
cat > "$folder/disk-init" << 'END'
#!/bin/busybox sh
mount -t proc proc /proc
mount -t devtmpfs dev /dev
cd /
sha256sum -c sums > /dev/null || echo "guest: files of the golden image are damaged"
if [ -e new/sums ]; then
    sha256sum -c new/sums > /dev/null && echo "guest: files are whole"
    sync
    poweroff -f
fi
mkdir -p new
for i in 1 2 3 4 5 6 7 8; do dd if=/dev/urandom of=new/$i bs=99991 count=7 2> /dev/null; done
sha256sum new/* > sums.new
sync
mv sums.new new/sums
sync
echo "guest: files are written"
while :; do dd if=/dev/urandom of=more bs=99991 count=30 2> /dev/null; sync; done
END
# shellcheck disable=SC2016
run_logged "guest-$suite" "${ONLINE[@]}" "$QBR_TOP/scripts/servers/in-root" "$suite" "GUEST=$folder" \
    bash -euxc '
    cd "$GUEST"
    kernel=$(apt-cache depends linux-image-cloud-amd64 | sed -n "s/^ *Depends: //p" | head -n 1)
    apt-get -q download "$kernel" || { apt-get -q update; apt-get -q download "$kernel"; }
    dpkg-deb -x "$kernel"_*.deb kernel
    rm "$kernel"_*.deb
    cp kernel/boot/vmlinuz-* vmlinuz
    [[ -d kernel/lib ]] || mv kernel/usr/lib kernel/lib
    release=$(ls kernel/lib/modules)
    depmod -b kernel "$release"
    mkdir -p initrd/{bin,dev,disk,modules,proc,sys}
    cp /bin/busybox initrd/bin/
    cp init serve initrd/
    # add_modules LIST NAME...
    add_modules() {
        for wanted in "${@:2}"; do
            modprobe -d kernel -S "$release" --show-depends "$wanted" || true
        done | while read -r word path _; do
            [[ $word == insmod ]] || continue
            name=$(basename "$path" .xz)
            [[ ! -e initrd/modules/$name ]] || continue
            case $path in *.xz) xz -dc "$path" > "initrd/modules/$name" ;;
                *) cp "$path" "initrd/modules/$name" ;; esac
            echo "$name" >> "initrd/modules/$1"
        done
        touch "initrd/modules/$1"
    }
    add_modules order virtio_pci virtio_blk ext4 crc32c_generic
    add_modules net-order virtio_net
    add_modules rbd-order cbc rbd
    chmod 755 initrd/init initrd/serve disk-init
    (cd initrd && find . | busybox cpio -o -H newc | gzip -1 > ../initrd.gz)
    mkdir -p disk/{bin,dev,proc,files}
    cp /bin/busybox disk/bin/
    (cd disk/bin && for word in sh mount sha256sum sync poweroff mkdir dd mv; do ln -s busybox "$word"; done)
    cp disk-init disk/init
    for i in $(seq 20); do head -c 500000 /dev/urandom > "disk/files/$i"; done
    (cd disk && sha256sum files/* > sums)
    truncate -s 64M disk.raw
    mke2fs -q -t ext4 -d disk disk.raw
    rm -rf kernel initrd disk init serve disk-init
    mv initrd.gz initrd
' || die "the guest could not be made"
touch "$folder/.complete"
echo "$folder"
