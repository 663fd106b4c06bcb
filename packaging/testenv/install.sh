#!/usr/bin/env bash
# install.sh PACKAGE...: installs those Debian packages that are missing. Their services are neither started nor enabled.
set -euo pipefail
missing=()
for package; do
	[ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
done
[ ${#missing[@]} -gt 0 ] || exit 0
echo "installing ${missing[*]}; their services stay stopped and disabled"
apt-get update -qq
# Maintainer scripts find their service helpers through PATH. Unlike a policy-rc.d, that changes no setting of the
# machine, so an interruption leaves nothing to undo. SYSTEMD_OFFLINE stops the scripts that call systemctl directly.
inert=$(dirname "$(realpath "$0")")/inert
DEBIAN_FRONTEND=noninteractive SYSTEMD_OFFLINE=1 apt-get install -y -qq --no-install-recommends --no-remove \
	-o DPkg::Lock::Timeout=600 -o DPkg::Path="$inert:/usr/sbin:/usr/bin:/sbin:/bin" "${missing[@]}" >/dev/null
