// Package faultyfs mounts a directory through FUSE, so that a test can make it behave like failing
// storage: return I/O errors, turn read-only, or hang.
package faultyfs
