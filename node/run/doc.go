// Package run runs a guest's QEMU process on this host under the guest's lease. It starts the
// process, forwards each new lease deadline to the guard, and cleans up after the process has
// exited.
//
// The lease core decides whether the guest may run here, and the guard enforces the deadline. As a
// second line of defense, the agent also holds a handle to the QEMU process and kills the guest if
// the guard fails to freeze it.
package run
