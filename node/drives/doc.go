// Package drives examines a host's physical storage: what SMART and mdraid report, and how long a flush takes.
//
// It wakes no sleeping drive, and a drive that does not answer blocks no caller.
package drives
