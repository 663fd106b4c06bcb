// Package snapshots measures the cost of taking and restoring a snapshot of a running guest. It
// alternates between vmctl, QEMU's savevm and libvirt.
package snapshots
