// Package snapshotstest provides a node with a snapshot store, for the tests of snapshots, backups and transfers.
package snapshotstest
