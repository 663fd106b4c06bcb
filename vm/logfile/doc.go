// Package logfile limits the size of a log whose writer never reopens it, such as QEMU's serial log.
// The log and its one rotated generation together hold the most recent lines, in order.
package logfile
