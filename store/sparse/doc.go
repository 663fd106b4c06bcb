// Package sparse finds and punches the holes of sparse files, and computes with byte ranges.
//
// It reports what the kernel says and has no fallback. A caller decides what a file system without
// SEEK_DATA or a block device means for it, because mistaking data for a hole loses that data.
package sparse
