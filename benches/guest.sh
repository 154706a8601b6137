#!/bin/sh
# SPDX-License-Identifier: GPL-2.0-or-later
# Makes the disk that a virtual machine of the benchmarks starts from: guest.sh DISK FILES. The machine makes
# a file system on its second disk, unpacks so many files there, says how long that took as `qemu-img bench`
# does, and switches itself off.
set -eu
disk=$1 files=$2
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir "$root/bin" "$root/dev" "$root/proc" "$root/new"
cp /bin/busybox "$root/bin/"
# shellcheck disable=SC2046
cp --parents /sbin/mke2fs $(ldd /sbin/mke2fs | grep -o '/[^ ]*') "$root"
find /usr/include -type f | sort | head -n "$files" | tar -cf "$root/files.tar" -T - 2> /dev/null
cat > "$root/init" << END
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
# What is read from here later comes from memory.
cat /files.tar /sbin/mke2fs > /dev/null
echo "Sending $files files"
read -r start _ < /proc/uptime
/sbin/mke2fs -q -t ext4 /dev/vdb && mount -t ext4 /dev/vdb /new && tar -x -C /new -f /files.tar &&
    umount /new || poweroff -f
read -r end _ < /proc/uptime
echo "Run completed in \$(echo "\$end \$start" | awk '{ print \$1 - \$2 }') seconds."
poweroff -f
END
chmod 755 "$root/init"
rm -f "$disk"
mke2fs -q -t ext4 -d "$root" "$disk" 128M
