// Package drive simulates a drive with a volatile write cache: a loop device on a file that FUSE
// serves. The drive can be slow, and a power cut loses or reorders the writes that were not flushed.
// A block of 4 KiB is never torn.
//
// The FUSE server is a second process of the calling program. In the caller's own process, it would
// die with the caller, and leave a thread that waits for the drive unkillable. The server exits with
// its caller, and the loop device goes with its last user. Only a mounted file system stays behind,
// which the lab's janitor removes.
package drive
