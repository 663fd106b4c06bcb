#!/usr/bin/env bash
# unpack.sh DIR [backports]: the QEMU of Debian 13, or of its backports, beside this host's own, as DIR/bin/qemu-system-x86_64.
# Nothing of it is installed. It needs root and mmdebstrap. Remove DIR to get a later version.
set -euo pipefail
dir=$(realpath -m "$1") program=$dir/bin/qemu-system-x86_64
[ ! -x "$program" ] || exit 0
suite=trixie${2:+-$2} options=()
if [ "$suite" != trixie ]; then
	options=(--aptopt="APT::Default-Release \"$suite\"" --setup-hook="sed -i '1{p;s/ trixie / $suite /}' \"\$1/etc/apt/sources.list\"")
fi
echo "unpacking the QEMU of Debian's $suite, once" >&2
rm -rf "$dir"
mkdir -p "$dir/bin"
if ! mmdebstrap --quiet --variant=extract --include=qemu-system-x86,qemu-utils,seabios "${options[@]}" trixie "$dir/tree"; then
	echo "the packages of Debian's $suite could not be fetched; the tests need its QEMU" >&2
	exit 1
fi
libraries=$dir/tree/usr/lib/x86_64-linux-gnu
# QEMU looks for its modules where this host has those of its own, and aborts at them.
cat >"$program.new" <<EOF
#!/bin/sh
exec unshare --mount sh -c 'mount --bind $libraries/qemu /usr/lib/x86_64-linux-gnu/qemu && exec "\$@"' sh \
	$libraries/ld-linux-x86-64.so.2 --library-path $libraries:$libraries/pulseaudio \
	$dir/tree/usr/bin/qemu-system-x86_64 -L $dir/tree/usr/share/qemu -L $dir/tree/usr/share/seabios "\$@"
EOF
chmod +x "$program.new"
"$program.new" --version >&2
"$program.new" -device help >/dev/null
mv "$program.new" "$program"
