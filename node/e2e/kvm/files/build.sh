#!/usr/bin/env bash
# build.sh DIR SUITE KERNEL-PACKAGE: makes in DIR, from the packages of a Debian release, what an emulated host needs:
#   qemu      a program that starts the QEMU outside: 7.2 panics the host's kernel, and 10.0 can stop a CPU's timer
#   kernel, initrd, disk.raw   the host; it runs /inner/run of its second disk
set -euo pipefail
here=$(dirname "$(realpath "$0")")
cd "$1"

# Packages are unpacked, not installed: nothing here needs their scripts.
unpack() { # DIR SUITE PACKAGES [OPTION...]
  mmdebstrap --quiet --variant=extract --include="$3" "${@:4}" "$2" "$1"
  rm -rf "$1"/usr/share/{doc,man,locale}
}
unpack outside trixie qemu-system-x86,seabios --aptopt='APT::Default-Release "trixie-backports"' \
  --setup-hook="sed -i '1{p;s/ trixie / trixie-backports /}' \"\$1/etc/apt/sources.list\"" &
outside=$!
storage=cryptsetup-bin,lvm2,thin-provisioning-tools,dmsetup,nfs-kernel-server,nfs-common,netbase
base=base-files,busybox-static,bash,dash,coreutils,findutils,grep,sed,procps,mount,util-linux,kmod,e2fsprogs,iproute2,nftables
unpack root "$2" "$storage","$3","$base",qemu-system-x86,qemu-utils,seabios
wait "$outside"

lib='$dir/outside/usr/lib/x86_64-linux-gnu'
cat >qemu <<I
#!/bin/sh
dir=\$(dirname "\$(realpath "\$0")")
exec "$lib/ld-linux-x86-64.so.2" --preload "\$dir/slow.so" --library-path "$lib:$lib/pulseaudio" "\$dir/outside/usr/bin/qemu-system-x86_64" \\
  -L "\$dir/outside/usr/share/qemu" -L "\$dir/outside/usr/share/seabios" "\$@"
I
chmod +x qemu
gcc -shared -fPIC -O2 -o slow.so "$here/slow.c"

version=$(ls root/lib/modules)
depmod -b root "$version"
# Fail early if the cloud kernel lacks a module that the storage steps load.
modprobe -d "$PWD/root" -S "$version" --show-depends --all dm-crypt dm-thin-pool loop nfsd nfsv3 nfsv4 bonding 8021q >/dev/null
mv "root/boot/vmlinuz-$version" kernel
mkdir -p root/{proc,sys,run,inner,tmp,root,var/tmp} initrd/{bin,modules,proc,dev,root}
echo "root:x:0:0:root:/root:/bin/bash" >root/etc/passwd
echo "root:x:0:" >root/etc/group
install "$here/first" root/first
install "$here/init" initrd/init
cp root/bin/busybox initrd/bin/
number=10
for module in $(for m in virtio_pci virtio_blk ata_piix sd_mod ext4; do modprobe -d "$PWD/root" -S "$version" --show-depends "$m"; done |
  awk '$1 == "insmod" && !seen[$2]++ {print $2}'); do
  number=$((number + 1))
  xzcat --force "$module" >"initrd/modules/$number-$(basename "$module" .xz)"
done
(cd initrd && find . | busybox cpio -o -H newc 2>/dev/null) >initrd.cpio

mke2fs -q -t ext4 -L root -O ^has_journal -E lazy_itable_init=1 -d root disk.raw 4G
rm -rf root initrd
mv initrd.cpio initrd
