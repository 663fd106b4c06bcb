// Package jail confines a guest's QEMU, so that a guest which takes it over gains little: it is a
// user of its own, sees the system's programs and its own files only, and cannot make the system
// calls that lead further. Its files have the paths that they have on the host.
//
// Invariants:
//   - Nothing is mounted on the host: a jail ends with its processes.
//   - A prisoner makes no links and no pipes with names. So root may open what is in the
//     directories that they share.
//   - Only what the host or a file system cannot do is an ErrImpossible, never what a prisoner did.
package jail
