// Package disks adds, enlarges, moves and removes the disks of a guest, and copies them back to the files that the user
// has supplied.
package disks
