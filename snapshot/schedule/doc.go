// Package schedule says when something is to be done that users want done again and
// again. It is pure: the time is passed in.
//
// Invariants:
//   - runs that were missed are made up for by one;
//   - a schedule that can never be due is refused when it is set;
//   - words mean what they mean in systemd.time(7), as far as they are understood.
//
// # Retention (files retention*.go)
//
// This part decides which snapshots are kept when there are new ones. It is
// pure: it removes nothing.
//
// Invariants:
//   - the newest good snapshot is kept, whatever the policy says, and so are those that
//     are held;
//   - a policy that asks for nothing keeps everything;
//   - the counts mean what they mean to restic: a day without a snapshot is not counted.
package schedule
