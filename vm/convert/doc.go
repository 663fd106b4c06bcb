// Package convert reads how other hypervisors describe their guests.
//
// It gets text and gives a Guest. It opens no file, and knows nothing of this host.
//
// Invariants:
//   - what a guest has there and cannot have here is in its Left, for people;
//   - a text makes it take no more memory than some times its size, which is bounded.
//
// # Files (files files*.go)
//
// This part finds what a guest from elsewhere consists of: its description, its disks and
// their checksums, in a directory, a tar or zip archive, packed or not, or as one disk.
//
// It reads disks where they are. Only what is packed is unpacked, into a directory that is given.
//
// Invariants:
//   - a name in a description or an image never leads to a file outside of the directory or
//     archive, and of those that the user has named; links neither;
//   - what is read into memory is bounded, whatever an archive says.
//
// # Ova (files ova*.go)
//
// This part writes a guest into one file that VMware, VirtualBox and virt-v2v take in: a tar of
// its description, checksums and disks, in the order of the standard.
//
// The disks are written once, where they stay: what goes before them is filled in at the end.
//
// # Physical (files physical*.go)
//
// This part copies the disks of a running machine over a connection: all of them first, and
// then what has changed since, as often as is asked for.
//
// A Sender runs on that machine and writes nothing there. A Client is on this side. Both are of the
// same vmctl, so what they say to each other may change with any version.
//
// Invariants:
//   - file systems that stand still go on when the Sender is told so, when its connection ends, and
//     after a bound;
//   - a Client writes nothing behind the end of a disk, whatever it is sent.
//
// # Vma (files vma*.go)
//
// This part reads backups of Proxmox VE: a guest's configuration and its disks in one stream.
//
// Invariant: nothing is written behind the end of a disk, and nothing of a part whose header is
// damaged.
//
// # Vmdk (files vmdk*.go)
//
// This part writes disks as VMware and VirtualBox take them in: as a stream, with compressed
// grains and without holes (streamOptimized).
//
// It gets a disk to read, and writes from front to end. It must not know where either is.
//
// # Tune (files tune*.go)
//
// This part makes a Linux from elsewhere at home in a guest, by a script that runs there. The
// script may run any number of times, and keeps a copy of each file that it changes.
package convert
