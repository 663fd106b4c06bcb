// Package attachments lets guests read the disks of snapshots, backups and recovery points, which the agent serves over NBD.
package attachments
