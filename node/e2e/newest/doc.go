// Package newest holds the end-to-end tests on the newest QEMU of Debian's backports: each kind of virtual hardware
// with a failover, and a Windows guest through an upgrade of QEMU. `make newest` runs them.
package newest
