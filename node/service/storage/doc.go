// Package storage manages the storage of this host: its pools, the space that is reserved in them, the pools of new
// disks and replicas, the image cache, diverged disks and the verification of replicas. Package disks changes the disks
// of an existing guest.
package storage
