# What is in the witness's packages. Sources are in the directory that witness.go fills.
name: vmctl-witness
arch: ${ARCH}
platform: linux
version: ${VERSION}
version_schema: none
section: admin
priority: optional
maintainer: The vmctl authors <vmctl@localhost>
license: Apache-2.0
description: |
  witness for pairs of vmctl hosts
  The witness decides failovers in a two-node cluster. It runs no guests and
  needs no QEMU. The package vmctl contains the witness too.
conflicts: [vmctl]

contents:
  - {src: vmctl, dst: /usr/bin/vmctl, file_info: {mode: 0755}}
  - {src: vmctl-witness.service, dst: /usr/lib/systemd/system/vmctl-witness.service, file_info: {mode: 0644}}
  # Removing or purging the package vmctl deletes the link that `systemctl enable` creates in /etc.
  - {src: ../vmctl-witness.service, dst: /usr/lib/systemd/system/multi-user.target.wants/vmctl-witness.service, type: symlink}
  - {dst: /usr/share/doc/vmctl-witness, type: dir, file_info: {mode: 0755}}
  - {src: LICENSE, dst: /usr/share/doc/vmctl-witness/LICENSE, file_info: {mode: 0644}}
  - {src: THIRD-PARTY, dst: /usr/share/doc/vmctl-witness/THIRD-PARTY, file_info: {mode: 0644}}
  - {src: changelog.gz, dst: /usr/share/doc/vmctl-witness/changelog.gz, packager: deb, file_info: {mode: 0644}}
  - {src: lintian-overrides, dst: /usr/share/lintian/overrides/vmctl-witness, packager: deb, file_info: {mode: 0644}}
  - {src: copyright, dst: /usr/share/doc/vmctl-witness/copyright, packager: deb, file_info: {mode: 0644}}

scripts: {postinstall: witness-postinst, preremove: witness-prerm}

rpm:
  scripts: {posttrans: witness-posttrans}
  buildhost: localhost
  summary: witness for pairs of vmctl hosts
