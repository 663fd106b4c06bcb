// Package crashes tests the control logic of the services: each operation is interrupted at each of its commits and messages, and
// the site must then recover by itself. The agents are real, and run in the test's process (package agenttest).
//
// The crash sweep in node/e2e/sweep does the same with real QEMU, running guests with disks, and drives that lose unsynced writes.
package crashes
