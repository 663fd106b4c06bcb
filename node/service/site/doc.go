// Package site lets a site outlive each of its hosts.
//
// Every host publishes a record of itself among the shared settings: the sections of its config file that concern the whole
// site, its web console, and the pools, bridges and mounts that its guests need. A host that lacks one of those sections uses
// the other hosts', and a host that replaces another is told what it lacks. A second record lists the copies of disks
// that the host has on encrypted storage, so that the copies that replace them can be held to the same.
//
// Invariants:
//   - A record outlives its host. Its key is unique to the host's database, so a replacement cannot overwrite it.
//   - Only a host writes its own record, until it is gone. There are therefore no conflicts, and no write needs a quorum.
//     The exception is the record of `vmctl apply`, in which the last write wins.
//   - A host publishes only what its own file says, never what it has taken from another host.
package site
