// Package migrate measures the duration and downtime of live migration. It alternates between
// vmctl, with protected and unprotected guests, and QEMU's native migration.
package migrate
