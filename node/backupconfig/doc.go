// Package backupconfig validates the settings of backup targets and plans, and maps a target's settings to its storage
// backend. It performs no I/O, so that `vmctl apply` can check a file by the agent's rules before it changes anything.
package backupconfig
