// Package disk creates, inspects, copies, grows and downloads disk image files, mostly with
// qemu-img. It works on paths and knows nothing about guests, specs or the layout of the state
// directory. Every program that parses an image runs as a sandbox.Tool.
//
// # Creating disks
//
// QEMUImg operates on disks that belong to vmctl or its user. Invariants:
//   - A file under its final name is complete and on stable storage. Work in progress has a name
//     that ends in ".partial" and is removed on failure or cancellation.
//   - Creating a disk never overwrites an existing file.
//   - qemu-img is always given the format. Only QEMUImg.Info, which just reads, probes it.
//
// Contents copies raw data without a tool, and shares its blocks where the file system can. A shared block needs space when it is
// overwritten, so SharedBlocks counts them.
//
// # Volumes and devices
//
// A path can also name an RBD image (RBDPool), an LVM thin volume (ThinPool) or a block device of the
// user. They are always raw. An RBD image has its final name from the start, so the caller must record
// the name first, and remove the image after a crash.
//
// # Untrusted images
//
// InspectImage and ResolveSourceImage validate the images that disks are created from. Every image is
// untrusted, so this package parses its header instead of letting qemu-img open it. UntrustedImageConverter then
// runs qemu-img under a memory limit to import or export the data, and HostBlockDevice writes to a
// block device of the host. Invariants:
//   - An accepted image consists only of existing regular files on this host. Protocols, json:
//     filenames and devices are rejected.
//   - A downloaded image refers to no other file.
//   - A copy opens only the files that ResolveSourceImage has listed in the SourceImage. Those that the user
//     has not named have passed Scope.Check.
//   - A HostBlockDevice is written only while it is open exclusively.
//
// # Image library
//
// ImageDownloadCache caches downloaded images so that many guests can share one download. It does not
// validate their contents; InspectImage does. Invariants:
//   - A listed image is complete: it has the length that the server announced, and matches its
//     checksum if one is known.
//   - A download interrupted by a broken connection or a killed agent is resumed, unless the remote
//     file has changed.
//   - Downloads leave a reserve of free space for the host's guests.
package disk
