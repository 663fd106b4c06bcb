// Package postcopy supplies RAM pages to a QEMU whose guest is already running. It acts as the
// source of a QEMU post-copy migration: it writes QEMU's migration stream and reads page requests
// from the return path.
//
// The package must not know where the pages come from or who owns the guest.
//
// Invariants:
//   - No page is sent twice, because QEMU fails if it has to place a page that is already present.
//   - Nothing else may read or map the guest's RAM file until the migration completes. A read would
//     fill the page with zeroes, and QEMU could no longer place the real page.
package postcopy
