// Package convert imports guests from other hypervisors (V2V) and from physical machines (P2V), and
// exports guests as OVA files.
//
// # VM descriptions
//
// ParseVMDescription turns an OVF, VMX, VirtualBox, libvirt or Proxmox VE description into a
// SourceGuest. The parsers open no files and know nothing about this host. Invariants:
//   - Each format becomes a tree of settings, which records what the format's reader takes. The rest is
//     listed in SourceGuest.OmittedFeatures or OtherSettings, unless knownSettings has a reason not to.
//   - Parsing uses memory linear in the size of the description, which is limited.
//
// # Source files
//
// An ImportSource locates the description, disks and manifest of a guest in a directory, in a tar or
// zip archive (compressed or not), or as a single disk. Disks are read in place; only compressed
// data is unpacked, into a directory chosen by the caller. Invariants:
//   - No filename or symlink in a description or image leads outside the directory or archive,
//     except into a directory that the user has named.
//   - The data read into memory is limited, whatever an archive claims.
//
// # Proxmox VE backups
//
// VMAReader reads a VMA stream, which holds a guest's configuration and disks. It never writes past
// the end of a disk, and writes nothing from an extent whose header is damaged.
//
// # Physical machines
//
// P2VClient copies the disks of a running machine over a connection: first in full, then any number
// of incremental passes. P2VServer runs on that machine and writes nothing there. Both ends are the
// same vmctl build, so the protocol may change in any version. Invariants:
//   - Frozen file systems are thawed on request, when the connection closes, and after a timeout.
//   - The client never writes past the end of a disk, whatever it receives.
//
// # Export
//
// WriteOVA writes one file that VMware, VirtualBox and virt-v2v can import: a tar of the
// descriptor, manifest and disks, in the order that the standard requires. Each disk is written
// once, at its final offset, and the members before the disks are filled in last. WriteVMDK writes
// a disk sequentially as a streamOptimized VMDK, with compressed grains and no holes. It works on a
// reader and a writer and does not know where either is stored.
package convert
