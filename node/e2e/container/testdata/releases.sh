# Usage: releases.sh MODULE-ROOT DIRECTORY
# Derives faulty packages from the releases in DIRECTORY, and publishes the good ones in DIRECTORY/served.
set -euo pipefail
umask 022
cd "$2"
export GNUPGHOME=$PWD/gnupg
trap 'gpgconf --kill all; rm -rf tree tool gnupg' EXIT

dpkg-deb -R vmctl_0.5.0_amd64.deb tree
cp tree/usr/bin/vmctl .
# The host's file /run/fault says how this package misbehaves.
sed -i '2i [ ! -e /run/fault ] || . /run/fault' tree/DEBIAN/postinst
dpkg-deb -Znone -b tree faulty.deb
truncate -s 1M tree/usr/bin/vmctl
dpkg-deb -Znone -b tree broken.deb

# A package of the operating system, with a file that the agent's own unit could not create.
install -D -m 4755 /bin/true tool/usr/bin/tool
mkdir tool/DEBIAN
for version in 1 2; do
  printf 'Package: tool\nVersion: %s\nArchitecture: all\nMaintainer: none\nDescription: tool\n' $version >tool/DEBIAN/control
  dpkg-deb -b tool tool_$version.deb
done

mkdir -m 700 gnupg
gpg --batch --passphrase '' --quick-generate-key Shop rsa2048 sign never
"$1/packaging/package/repository.sh" served Shop vmctl_0.[56].0_amd64.deb tool_2.deb
