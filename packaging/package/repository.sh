#!/bin/bash
# Usage: repository.sh DIRECTORY GPG-KEY PACKAGE...
# Adds .deb and .rpm files to a signed apt and dnf repository, which any web server can serve. Earlier versions stay.
set -euo pipefail
repository=$1 key=$2
shift 2
fingerprint=$(gpg --batch --with-colons --list-secret-keys -- "$key" 2>/dev/null | awk -F: '$1 == "fpr" && !n++ {print $10}') || true
if [ -z "$key" ] || [ -z "$fingerprint" ]; then
  echo "sign the repository: gpg has no secret key '$key'; create one with: gpg --quick-generate-key 'NAME <MAIL>' rsa4096 sign never" >&2
  exit 2
fi
[ $# -gt 0 ] || exit 0
sign() { gpg --yes --local-user "$fingerprint" --digest-algo SHA256 "$@"; }

umask 022
mkdir -p "$repository/deb" "$repository/rpm"
for package in "$@"; do
  copy=$repository/${package##*.}/${package##*/}
  install -m 644 "$package" "$copy"
  [[ $copy != *.rpm ]] || rpmsign --define "__gpg $(command -v gpg)" --define "_gpg_name $fingerprint" --addsign "$copy" >/dev/null
done
gpg --armor --export "$fingerprint" >"$repository/vmctl.asc"

createrepo_c --quiet "$repository/rpm"
sign --armor --detach-sign "$repository/rpm/repodata/repomd.xml"

(cd "$repository/deb" && apt-ftparchive packages . >Packages)
release=$(cd "$repository/deb" && apt-ftparchive -o APT::FTPArchive::Release::Origin=vmctl release .)
sign --clearsign --output "$repository/deb/InRelease" <<<"$release"
echo "$repository"
