// Package vmatest writes backups as Proxmox VE does, for tests.
package vmatest
