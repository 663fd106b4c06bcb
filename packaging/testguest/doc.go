// Package testguest builds the Linux guest for the tests and the demo, and verifies the guest's
// disks while it is off. The guest consists of Debian's cloud kernel with the necessary modules, a
// static busybox and the workload (see package work). A second initramfs adds the QEMU guest agent,
// which guest.agent=1 enables. The kernel is decompressed at build time, so the guest boots in
// seconds.
//
// The package must not know how a guest is run, and the product must not import it.
//
// Invariants:
//   - Build never returns a partially built image.
//   - Concurrent builders produce a single image.
//   - Only Debian packages are downloaded, by name.
package testguest
