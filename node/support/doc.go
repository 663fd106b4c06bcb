// Package support collects a host's diagnostics for a bug report.
//
// A report is built from a fixed list of sources. Databases, keys, guest disks, guest memory and serial logs are
// not on that list, and all text passes through Redact.
package support
