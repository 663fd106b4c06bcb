// Package packages builds the .deb and .rpm packages, which contain the static binary, systemd
// units, configuration, manual page, shell completion and licences.
//
// The package must not know what vmctl does: the manual page's command reference is generated from
// the binary's --help output. nfpm.yaml defines the file layout. nfpm itself is installed once, at
// a pinned version, and is not a dependency of the module.
//
// Invariants:
//   - Builds are reproducible. The same commit, version and Go toolchain produce the same bytes
//     regardless of directory, umask or time; the tests build twice to check this.
//   - No maintainer script uses the network, starts a service that was not running, kills guests,
//     or deletes anything that may be a guest's disk.
package packages
