#!/usr/bin/env bash
# run.sh QEMU-PACKAGES LAB-PACKAGES: is `make demo`. It fails a Linux guest over between network namespaces where this
# machine allows that, and otherwise runs `vmctl demo --once`, which needs only QEMU.
set -euo pipefail
install=packaging/testenv/install.sh
read -ra qemu_packages <<<"$1"
read -ra lab_packages <<<"$2"

# why_no_lab prints what the lab lacks on this machine, or nothing.
why_no_lab() {
	if [ "$(id -u)" != 0 ]; then
		echo root
	elif ! command -v apt-get >/dev/null || ! grep -qsx ID=debian /etc/os-release; then
		echo "Debian's apt"
	elif ! unshare --net --mount true 2>/dev/null || [ ! -e /dev/net/tun ] || ! grep -qs 4294967295 /proc/self/uid_map; then
		echo "network namespaces and tap devices"
	elif (($(stat --file-system --format '%a * %S' /dev/shm) < 1 << 30)); then
		echo "1 GiB in /dev/shm"
	fi
}

command -v go >/dev/null || { echo "cannot build vmctl: install Go 1.27 or later" >&2; exit 1; }

missing=$(why_no_lab)
if [ -z "$missing" ] && $install "${lab_packages[@]}"; then
	echo "Compiling; the first time, this takes some minutes." >&2
	go run ./packaging/demo
else
	echo "The demo with a Linux guest needs ${missing:-packages that could not be installed}, so this is \`vmctl demo --once\`." >&2
	if [ -n "$missing" ] && ! command -v qemu-system-x86_64 >/dev/null && $install --possible 2>/dev/null; then
		$install "${qemu_packages[@]}" || true # vmctl names what is missing
	fi
	echo "Compiling; the first time, this takes some minutes." >&2
	go run . demo --once
fi
echo "To watch in the web console and cut the power yourself, run: make && dist/vmctl demo" >&2
