PATH=$PATH:/usr/sbin:/usr/bin:/sbin:/bin
export PATH LC_ALL=C DEBIAN_FRONTEND=noninteractive
umask 022
has() { command -v "$1" >/dev/null; }
say() { echo "tune: $*"; }
keep() { [ ! -e "$1" ] || [ -e "$1.before-vmctl" ] || cp -p "$1" "$1.before-vmctl"; }
# change STEP TEXT COMMAND...
change() {
  step=$1 text=$2
  shift 2
  if [ -n "$dry" ]; then say "$step" wanted "$text"
  elif said=$("$@" 2>&1 </dev/null); then say "$step" changed "$text"
  else say "$step" failed "$text: $(echo "$said" | tail -n 1 | cut -c 1-200)"; fi
}

modules="virtio_pci virtio_blk"
lacking() {
  kernel=$(uname -r)
  listed=$(cat "/lib/modules/$kernel/modules.builtin"; lsinitramfs "/boot/initrd.img-$kernel" || lsinitrd -k "$kernel")
  for m in $modules; do echo "$listed" | grep -q "/$m\.ko" || return 0; done
  return 1
} 2>/dev/null
drivers() {
  if [ -e /etc/initramfs-tools/modules ] && has mkinitramfs; then
    keep /etc/initramfs-tools/modules
    for m in $modules; do grep -qx "$m" /etc/initramfs-tools/modules || printf '\n%s\n' "$m" >>/etc/initramfs-tools/modules; done
    update-initramfs -u -k all
  elif has dracut; then
    echo "add_drivers+=\" $modules \"" >/etc/dracut.conf.d/vmctl.conf && dracut --force --regenerate-all
  else
    echo "there is neither update-initramfs nor dracut" && false
  fi && ! lacking
}
if lacking; then change drivers "virtio in the initramfs" drivers; else say drivers fine "it can boot from virtio"; fi

placed='/dev/((s|h|v|xv)d[a-z]|nvme|disk/by-(path/|id/(ata|scsi|wwn|nvme)-))'
named=$(awk '{print $1}' /etc/fstab | grep -E "^$placed")
fstab() {
  keep /etc/fstab && cp -p /etc/fstab /etc/fstab.new || return
  for device in $named; do
    point=$(awk -v d="$device" '$1 == d {print $2; exit}' /etc/fstab)
    uuid=$(findmnt -n -o UUID -M "$point" || blkid -s UUID -o value "$device" || blkid -s UUID -o value "/dev/vd${device#/dev/*d}")
    [ -n "$uuid" ] || { rm /etc/fstab.new; echo "there is no $device"; return 1; }
    sed -i "s|^[[:space:]]*$device\([[:space:]]\)|UUID=$uuid\1|" /etc/fstab.new
  done
  sync && mv /etc/fstab.new /etc/fstab
}
if grep -v '^ *#' /etc/crypttab 2>/dev/null | grep -qE "$placed"; then say fstab failed "have /etc/crypttab name its disks by UUID"
elif [ -n "$named" ]; then change fstab "UUIDs for $(echo $named)" fstab
else say fstab fine "it names no disk by its place"; fi
if grep -qE "(^| )root=$placed" /proc/cmdline; then say root failed "have the boot loader say root=UUID=$(findmnt -n -o UUID /), and boot"
else say root fine "the kernel finds it on any bus"; fi

# NICs that no file names get the names of the missing NICs, in order. The others keep theirs.
known=$(cat /etc/network/interfaces /etc/network/interfaces.d/* /etc/netplan/*.yaml /etc/systemd/network/*.network \
  /etc/NetworkManager/system-connections/* /etc/sysconfig/network-scripts/ifcfg-* 2>/dev/null | sed 's/#.*//' |
  grep -owE '(eth|em|en[opsX])[0-9][0-9a-z]*|enx[0-9a-f]{12}' | sort -uV)
set -- $(for name in $known; do [ -e "/sys/class/net/$name" ] || [ -e "/etc/systemd/network/10-vmctl-$name.link" ] || echo "$name"; done)
names=
for card in /sys/class/net/*; do
  [ -e "$card/device" ] || continue
  name=${card##*/} mac=$(cat "$card/address")
  ! grep -qsi "$mac" /etc/systemd/network/*.link /run/systemd/network/*.link /etc/udev/rules.d/* || continue
  if [ $# -gt 0 ] && ! echo "$known" | grep -qx "$name"; then name=$1 && shift; fi
  names="$names $name=$mac"
done
network() {
  has udevadm || { echo "there is no udev"; return 1; }
  mkdir -p /etc/systemd/network
  for one in $names; do
    printf '[Match]\nMACAddress=%s\nDriver=virtio_net e1000e\n\n[Link]\nName=%s\n' "${one#*=}" "${one%=*}" >"/etc/systemd/network/10-vmctl-${one%=*}.link" || return
  done
  ! has update-initramfs || update-initramfs -u
}
if [ -n "$names" ]; then change network "from the next boot:$names" network; else say network fine "its NICs are named by their MAC addresses"; fi

utc() { keep /etc/adjtime && sed -i 's/^LOCAL$/UTC/' /etc/adjtime; }
if grep -qsx LOCAL /etc/adjtime; then change clock "the hardware clock is UTC" utc; else say clock fine "the hardware clock is UTC"; fi

agent() {
  if has apt-get; then apt-get update; apt-get install -y --no-remove qemu-guest-agent
  elif has dnf; then dnf install -y qemu-guest-agent
  elif has yum; then yum install -y qemu-guest-agent
  elif has zypper; then zypper -n install qemu-guest-agent
  elif has apk; then apk add qemu-guest-agent && rc-update add qemu-guest-agent
  else echo "install it by hand" && false; fi && { systemctl start qemu-guest-agent || service qemu-guest-agent start; }
}
if has qemu-ga; then say agent fine "qemu-guest-agent is installed"; else change agent "install qemu-guest-agent" agent; fi
sync
