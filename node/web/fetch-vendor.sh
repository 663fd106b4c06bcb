#!/bin/sh
# Fetches the libraries of the console's pages from npm into pages/vendor. Their code is kept
# compressed, as it is served: the program is smaller by two thirds of it.
set -eu
vendor=$(cd "$(dirname "$0")" && pwd)/pages/vendor
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/vendor"

# fetch DIRECTORY PACKAGE VERSION FILE... keeps those files of a package.
fetch() {
	to=$work/vendor/$1 from=$work/$1
	mkdir "$to" "$from"
	tar -xzf "$work/$(cd "$work" && npm pack --silent "$2@$3")" -C "$from" --strip-components 1
	echo "$2 $3" >"$to/VERSION"
	shift 3
	(cd "$from" && cp -r "$@" "$to")
}

fetch preact preact 11.3.0 LICENSE dist/preact.mjs hooks/dist/hooks.mjs
fetch htm htm 3.1.1 LICENSE dist/htm.mjs
fetch xterm @xterm/xterm 6.0.0 LICENSE lib/xterm.mjs css/xterm.css
fetch novnc @novnc/novnc 1.7.0 LICENSE.txt docs/LICENSE.MPL-2.0 docs/LICENSE.BSD-2-Clause docs/LICENSE.BSD-3-Clause AUTHORS core vendor

cd "$work/vendor"
mv novnc/vendor/pako/LICENSE novnc/LICENSE.pako
# A browser finds a module by its path alone.
sed -i 's|from"preact"|from"./preact.mjs"|' preact/hooks.mjs
sed -i '/^\/\/# sourceMappingURL=/d' ./*/*.mjs
find . -name '*.md' -delete
find . \( -name '*.js' -o -name '*.mjs' -o -name '*.css' \) -exec gzip -9n {} +
rm -rf "$vendor"
cp -r "$work/vendor" "$vendor"
