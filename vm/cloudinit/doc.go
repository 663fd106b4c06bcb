// Package cloudinit builds the NoCloud seed disk: the small read-only disk from which cloud-init
// configures a guest's login, hostname and addresses at boot.
//
// The package knows nothing about files or QEMU. The seed is generated from the guest's spec alone
// each time the guest starts, so it is available wherever the spec is: on every host, in snapshots
// and in backups.
//
// Invariants:
//   - The same spec produces the same bytes on every host.
//   - Names, keys and addresses are quoted so that every YAML parser reads them back as the same
//     string, whatever characters they contain.
//   - All seeds have the same size, so one can replace another under a running guest.
package cloudinit
