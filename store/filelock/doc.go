// Package filelock releases the locks of flock(2) reliably.
package filelock
