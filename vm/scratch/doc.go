// Package scratch keeps the old content of the clusters that a guest overwrites while a point-in-time
// view of its disks is open. QEMU sends that content over NBD, and the guest's write waits for the reply.
//
// The server is a process of its own, so a busy or frozen agent does not delay the guest. It has one
// answer to all trouble: it closes its connections, which lets the guest's writes pass, and exits, which
// frees its files. It does so when the agent is gone, and when a write to a scratch file fails, takes too
// long or would use the space that is reserved for guests. If the server itself cannot run, the kernel kills it.
//
// A reader learns of a lost cluster before the guest can overwrite it: its next request fails.
package scratch
