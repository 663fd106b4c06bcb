// Package plug changes a machine while it runs: disks, cards, CPUs, memory, and its limits.
//
// The command line of a spec says what the machine has to have, and QEMU what it has. So a changed
// machine is the one that a peer starts from the same spec, and whatever was cut off can be done again.
package plug
