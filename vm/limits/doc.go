// Package limits bounds what a guest's QEMU takes of its host: processors and memory by a control
// group, disks in QEMU itself. Everything may be set again while it runs.
package limits
