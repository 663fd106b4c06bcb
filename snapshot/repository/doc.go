// Package repository implements the deduplicating, optionally encrypted block store that holds
// local snapshots and remote backups.
//
// A snapshot consists of streams (disks, memory) and small blobs. A stream is split into fixed-size
// blocks that are addressed by their hashes. A block is stored once, whichever snapshot or guest it
// belongs to, and all-zero blocks are not stored at all. Blocks are compressed in frames, and
// frames are grouped into pack files. A snapshot's metadata is stored in a file of its own, the
// record. docs/design/repository-format.md describes the file format.
//
// Processes that share a repository coordinate through small files in work/, called notices. A lock
// is a non-exclusive, expiring notice that announces a running snapshot writer or prune. Other
// notices list packs that are damaged or condemned (marked for deletion), which new snapshots must
// not reference.
//
// # Invariants
//
//   - A snapshot is complete or absent: its record is written only when all its data is durable.
//     Files outside work/ are created and removed, but never modified. Data that no record
//     references is harmless, and Prune removes it.
//   - A writer relies only on packs that were present, intact and not condemned after the writer
//     took its lock. Prune first condemns a pack, then lists the locks, then the snapshots, and
//     removes only packs that neither can need. Writers and a prune may therefore run concurrently
//     on several hosts.
//   - A wrong clock can expire a lock, but loses no data. The lock's holder then deletes no more packs
//     and commits no snapshot.
//   - With Options.MaintainCatalog, Prune frees nothing while records or packs are missing. A record is
//     added to the catalog after it is written, and its removal is added before it is deleted.
//   - The index is only a copy of the directory at the end of each pack. An index entry for an
//     absent pack is ignored.
//   - Data from a backend is untrusted: a block matches the requested hash, or the read fails. With
//     a key, the backend learns only the sizes of packs and cannot alter data undetected.
//   - A reader records the damaged packs that it meets, and continues with a spare, which is another
//     repository's copy of the block. Only SalvageAt returns zeroes for what is lost, and it says where.
//   - Memory use does not depend on the size of a stream: an open repository takes about 50 bytes
//     per stored block, and a writer on two CPUs takes 150 MB.
//
// # Backends
//
// A Backend stores named files and must not interpret their content. DirectoryBackend uses a file
// system and S3Backend uses S3.
//
// LockedBucket keeps every file outside work/ under S3 object lock, and PastBucket reads a bucket as it was at an earlier
// time. Both rely only on the versions of objects, so the format and the other writers need not know of them.
//
// TarArchive holds a whole repository in one tar file, to carry a guest to another site; tar is the
// only tool needed to look inside. The file is called NAME.part until it is complete and durable,
// and an interrupted export can resume it. Notices are not written to the file, because no other
// process shares it.
//
// QuotaBackend limits the space that another backend uses. The limit applies only to packs. The
// other files are small, and a prune must be able to write them in order to free space.
//
// RemoteBackend and NewBackendHandler give access to another host's backend over HTTP. They take an
// http.RoundTripper and must not know how the hosts are connected. An uploaded file is complete or
// absent on the other host, and a request without a response fails with ErrUnreachable.
package repository
