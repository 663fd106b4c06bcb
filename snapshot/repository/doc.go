// Package repository keeps what belongs to guests at one instant: one store of
// blocks, named by their hashes, for snapshots on this host and backups elsewhere.
//
// A snapshot has streams (disks, memory) and small blobs. A stream is cut into
// blocks of one size; those that are there already are not stored again, whichever
// snapshot or guest they came with, and those of zeroes never. docs/repository.md
// says what the files are.
//
// Invariants:
//   - a snapshot is complete or absent: its record is put when all that it needs is
//     durable, and files never change, they come and go. What no record needs is of
//     no harm, and Prune removes it;
//   - a writer relies only on packs that were there, whole and not doomed, after its
//     mark was put. Prune dooms a pack first, then looks for marks, then for
//     snapshots, and removes what neither can need. So writers and a prune may run
//     side by side, on several hosts;
//   - with Options.Catalog, Prune frees nothing while records or packs are missing: a
//     record is listed after it is put, and its removal before it goes;
//   - what an index says of a pack that is not there is nothing: an index is a copy of
//     what stands at the end of each pack;
//   - what a place returns is not trusted: a block has the hash that it was asked for
//     by, or reading it fails. With a key, nothing but sizes of packs is to be seen
//     there, nor can be altered;
//   - memory is bounded: some 50 bytes for each block of the place, while it is open,
//     and 150 MB for a writer on two processors, whatever the size of the streams.
//
// # Archive (files archive*.go)
//
// This part has the files of a repository in one file: a guest on its way to another
// site. The file is a tar, so that nothing but `tar` is needed to look into it.
//
// It knows names and bytes, and must not know what they are.
//
// Invariants:
//   - a file has its name when it is complete and durable; until then it is called
//     NAME.part, and who broke off can go on with it;
//   - what a writer leaves for others at work is not in the file: there are none.
//
// # Bounded (files bounded*.go)
//
// This part has a place take no more room than its user has given it.
//
// It must not know what is in the files. Only packs count, and only they are refused: the rest
// is small, and needed to remove packs.
//
// # Distant (files distant*.go)
//
// This part has the files of a repository be on another host: a Place by HTTP, and
// the handler that serves one there.
//
// It knows names and bytes. It must not know what they are, or how the hosts are connected:
// it gets an http.RoundTripper.
//
// Invariants:
//   - a file that is put is complete on the other host, or absent;
//   - an answer that does not come is ErrAway.
//
// # Pid (files pid*.go)
//
// This part names a process so that others on its host can tell whether it has ended, also when
// its number is used again.
package repository
