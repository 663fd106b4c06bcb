// Package tpmrelay stands between QEMU and swtpm, and makes the TPM's permanent state durable before
// the guest gets the response to the command that changed it. The response to a commit also waits until
// the agent has replicated the state.
//
// swtpm syncs nothing. It also writes and deletes a file in its state directory whenever QEMU saves the
// device state, which is at every checkpoint. swtpm therefore works in a directory in memory, and
// the relay copies only the permanent state to the drive.
//
// The relay runs in the guest's guard, which lives as long as QEMU. It reads only a command's code, and allocates
// only for a commit and when the permanent state changes.
package tpmrelay
