// Package vmatest builds Proxmox VE backups (VMA) for tests.
package vmatest
