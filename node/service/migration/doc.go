// Package migration migrates guests: at a user's request, when a node is drained for maintenance or a shutdown, and when
// a guest has lost its uplink. Package migrate decides the order of a migration's steps, and this package carries them out.
package migration
