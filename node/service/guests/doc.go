// Package guests implements the commands that create, change, start, stop, remove and register guests.
//
// A command only records the desired state and waits. Each guest is started by its own goroutine in package guest, once
// the lease core and the planner allow it. Snapshots, backups and imports build on the same commands.
package guests
