// Package disk makes and looks after disk image files with qemu-img: create,
// copy from an image, inspect, check, grow, remove.
//
// It must not know of guests, specs or directories: it gets paths.
//
// Invariants:
//   - A file under its final name is complete and on stable storage. Work in
//     progress has a name that ends in ".partial" and is removed on failure and
//     when the context ends.
//   - Nothing existing is ever overwritten.
//   - qemu-img is always told the format. It is guessed only by Info, which
//     reads.
//
// # Image (files image*.go)
//
// This part judges files from which disks are made: is it there, is it a
// disk image, does it stand alone, how large is the disk in it.
//
// Every image is untrusted, so its header is read here and not by qemu-img. The package must not
// know of guests.
//
// Invariants:
//   - An accepted image consists of regular files of this host only, all of which exist. Protocols,
//     json: names and devices are refused.
//   - An image that was fetched from the network names no other file.
//   - A copy reads only the files that Resolve has found.
//
// # Library (files library*.go)
//
// This part keeps images that were fetched from the network, each once for many guests.
//
// It must not know of guests, nor judge what an image is: package image does.
//
// Invariants:
//   - A file that is called an image is whole: as long as the server said, and equal to its checksum
//     where one is known.
//   - What a broken link, or a killed agent, has left is gone on with, if it is still of the same file.
//   - It leaves the host's guests their room on the disk.
//
// # Media (files media*.go)
//
// This part reads disks that nobody here has made, and writes them for others: images by
// qemu-img in bounded memory, and disks of this host.
//
// Invariants:
//   - nothing is opened but what a Source names;
//   - a Device is written to only while nobody else can use it.
package disk
